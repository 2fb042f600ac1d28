//! The implementations of the `holdfastctl` commands, and the connection to the cluster that they share.

pub(crate) mod access;
pub(crate) mod apply;
pub(crate) mod backup;
pub(crate) mod browse;
pub(crate) mod cluster;
pub(crate) mod discover;
pub(crate) mod doctor;
pub(crate) mod events;
pub(crate) mod export;
pub(crate) mod get;
pub(crate) mod init;
pub(crate) mod instant;
pub(crate) mod logs;
pub(crate) mod manual;
pub(crate) mod mount;
pub(crate) mod notify;
mod period;
pub(crate) mod plan;
pub(crate) mod policy;
pub(crate) mod recover;
pub(crate) mod replace;
pub(crate) mod restore;
pub(crate) mod setup;
pub(crate) mod status;
pub(crate) mod stores;
pub(crate) mod undo;

use crate::{
    cluster::Cluster,
    context::{self, Context},
};
use holdfast_client::data;
use holdfast_core::Result;
use std::path::PathBuf;

pub(crate) async fn connect(config_dir: Option<PathBuf>) -> Result<Cluster> {
    let context = Context::load(context::directory(config_dir)?)?;
    Cluster::connect(context, crate::report::notices()).await
}
