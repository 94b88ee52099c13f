//! Subscriptions and pulls: where they begin and end, which thread calls them, and what failures cost.

mod verbs;

mod batch_limits;
mod blocked;
mod calls_from_wakers;
mod close;
mod commits_of_maintenance;
mod cursors;
mod extremes;
mod failures;
mod forks;
mod freed_segments;
mod handover;
mod inline;
mod pull;
mod ranges;
mod refused;
mod slow;
mod status;
mod unsubscribe;
mod unsubscribe_twice;
