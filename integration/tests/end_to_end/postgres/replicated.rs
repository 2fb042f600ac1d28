//! A replicated cluster as one source: its set-up with `protect`, its failovers and its rebuild.

mod failovers;
mod histories;
mod history_readers;
mod hosts;
mod ledger;
mod patroni;
mod patroni_url;
mod promotions;
mod remote_slots;
mod runbook;
mod setup;
