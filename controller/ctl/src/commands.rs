//! One file per command; each reads as what the command does.

mod access;
mod apply;
mod backup;
pub(crate) mod browse;
mod cluster;
mod doctor;
pub(crate) mod get;
mod init;
mod logs;
mod manual;
mod notify;
mod plan;
mod recover;
pub(crate) mod restore;
mod setup;
pub(crate) mod status;
mod stores;

use crate::{
    cluster::Cluster,
    context::{self, Context},
    error::Result,
};
use holdfast_client::data;
use std::path::PathBuf;

async fn connect(config_dir: Option<PathBuf>) -> Result<Cluster> {
    let context = Context::load(context::directory(config_dir)?)?;
    Cluster::connect(context, crate::report::notices()).await
}
