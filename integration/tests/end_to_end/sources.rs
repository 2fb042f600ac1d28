//! Command, Git, Kubernetes, log and Redis sources, and the contract that every source kind meets.

mod commands;
mod contract;
mod git;
mod kubernetes;
mod logs;
mod redis;
