//! Opens files and sockets as the account that runs a server.

use crate::detect::Owner;
use holdfast_process::RunAs;
use rustix::{
    process::{Gid, Uid, geteuid},
    thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid},
};
use std::io;

/// Runs `work` as `owner` if this process is root, and otherwise as the current user. Linux keeps credentials for each
/// thread, so only a temporary thread changes its user.
pub fn run_as<T: Send>(owner: &Owner, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    let (uid, gid) = (owner.uid, owner.gid);
    let switched = move || {
        if geteuid().is_root() {
            let groups: Vec<_> = RunAs { uid, gid }
                .supplementary_groups()
                .into_iter()
                .map(Gid::from_raw)
                .collect();
            set_thread_groups(&groups)?;
            set_thread_res_gid(None, Gid::from_raw(gid), None)?;
            set_thread_res_uid(None, Uid::from_raw(uid), None)?;
        }
        work()
    };
    std::thread::scope(|scope| scope.spawn(switched).join())
        .map_err(|_| io::Error::other("a thread panicked"))?
}
