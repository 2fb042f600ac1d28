//! Bucket, command, Git, Kubernetes, log, Redis and volume sources, and the contract that every source kind meets.

mod bucket;
pub(super) mod commands;
mod contract;
mod example;
mod git;
pub(super) mod kubernetes;
mod logs;
mod protect;
pub(super) mod redis;
pub(super) mod verdicts;
pub(super) mod volumes;
