//! What Chroma's clients are promised, over a real connection.
//!
//! The suite runs on either backend: see [`backend`]. The only tests that always use a directory are those that call
//! `TestLog::directory_only` or pass their own storage to `Running::over`, and those in [`unprivileged`].
#![allow(clippy::unwrap_used)]

mod abandoned;
mod access;
mod backend;
mod bad_network;
mod behind_chroma;
mod compaction;
mod conditions;
mod configuration;
mod conformance;
mod ending;
mod extreme_numbers;
mod forks;
mod full_volume;
mod hostile;
mod killed;
mod lost_answers;
mod older_clients;
mod operators;
mod own_interface;
mod ownership;
mod push_and_pull;
mod refusals;
mod restores;
mod running;
mod secrets;
mod status;
#[cfg(feature = "tls")]
mod tls;
mod traces;
mod unprivileged;
