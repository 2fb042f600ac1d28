//! One file per command; each reads as what the command does.

mod address;
mod admin;
mod apply;
pub(crate) mod approve;
mod audit;
mod backup;
pub(crate) mod browse;
mod certificates;
mod check;
mod compare;
mod doctor;
mod failback;
mod find;
mod forced;
mod former_tails;
mod gather;
mod gc;
pub(crate) mod get;
mod group;
mod group_restore;
mod init;
pub(crate) mod job;
mod journal;
mod key;
mod logs;
mod manual;
mod member_addresses;
mod members;
mod notify;
mod plan;
mod recover;
pub(crate) mod restore;
mod retention;
mod run_notes;
mod setup;
mod site;
mod snapshot;
mod standbys;
pub(crate) mod status;
mod store;
mod takeover;
mod token;
mod user;
mod verify;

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
