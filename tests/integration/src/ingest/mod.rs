//! The ingest layer: the contract that every backend keeps, and what the local one adds.

mod conformance;
mod conformance_finds_faults;
mod crash;
mod foreign;
mod local;
mod maintenance_by_caller;
mod records;
mod refusals;
mod times;
