//! Command, Git, Kubernetes, log and Redis sources, and the contract that every source kind meets.

pub(super) mod commands;
mod contract;
mod git;
pub(super) mod kubernetes;
mod logs;
mod protect;
pub(super) mod redis;
