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

pub(crate) use crate::cli::{access::RenewArgs, stores::GcArgs};

use crate::{
    address::Address,
    cli::{
        AdminCommand, BackupCommand, Cli, Command, DiffArgs, DrillCommand, JobCommand, JournalCommand,
        NotifyCommand, PlanCommand, RetentionCommand, SnapshotCommand, TokenCommand,
    },
    cluster::Cluster,
    context::{self, Context},
    dispatch::{connect, dispatch, locate},
    error::{Result, lift_display},
    selector::Selector,
};
use holdfast_client::data;
use holdfast_core::SourceRef;
use std::path::PathBuf;
