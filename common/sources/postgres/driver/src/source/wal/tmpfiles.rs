//! Empty, unnamed files that clients pass to the agent, so that fetched WAL is written directly to the destination's
//! file system.

use std::{fs::File, os::fd::OwnedFd, os::unix::fs::MetadataExt as _};

/// `f_type` of FUSE.
const FUSE_MAGIC: u64 = 0x6573_5546;

/// An empty file of a client, on the client's file system. It has no name, so it is deleted when its last handle is
/// closed.
#[derive(Debug)]
pub(super) struct ClientTmpFile {
    file: File,
    owner: u32,
}

impl ClientTmpFile {
    /// Keeps the handles that are empty, unnamed files owned by `caller`, and closes the others. Blocks.
    pub fn from_handles(handles: Vec<OwnedFd>, caller: u32) -> Vec<Self> {
        let handles = handles.into_iter().map(File::from);
        handles.filter_map(|file| Self::validate(file, caller)).collect()
    }

    /// Accepts only an empty, unnamed, regular file of `owner`. Files on FUSE are rejected, because the caller's own
    /// program could block a write or a close forever.
    fn validate(file: File, owner: u32) -> Option<Self> {
        // The type of `f_type` differs between architectures, but the magic number fits in 32 bits.
        let fs_type = rustix::fs::fstatfs(&file).ok()?.f_type as u64 & 0xffff_ffff;
        if fs_type == FUSE_MAGIC {
            return None;
        }
        let metadata = file.metadata().ok()?;
        let is_valid =
            metadata.is_file() && metadata.nlink() == 0 && metadata.len() == 0 && metadata.uid() == owner;
        is_valid.then_some(Self { file, owner })
    }

    /// The UID of the file's owner.
    pub fn owner(&self) -> u32 {
        self.owner
    }

    /// Returns the underlying file.
    pub fn into_file(self) -> File {
        self.file
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write as _;

    #[test]
    fn only_empty_unnamed_files_of_the_caller_are_accepted() {
        let uid = rustix::process::geteuid().as_raw();
        let dir = tempfile::tempdir().unwrap();
        let tmpfile = || tempfile::tempfile_in(dir.path()).unwrap();
        let named = File::create(dir.path().join("named")).unwrap();
        let mut full = tmpfile();
        full.write_all(b"x").unwrap();
        let (pipe, _) = std::io::pipe().unwrap();
        let rejected: Vec<OwnedFd> = vec![
            named.into(),
            full.into(),
            pipe.into(),
            File::open("/dev/null").unwrap().into(),
        ];
        assert!(ClientTmpFile::from_handles(rejected, uid).is_empty());
        assert!(ClientTmpFile::from_handles(vec![tmpfile().into()], uid + 1).is_empty());
        let accepted = ClientTmpFile::from_handles(vec![tmpfile().into(), tmpfile().into()], uid);
        assert_eq!(
            accepted.iter().map(ClientTmpFile::owner).collect::<Vec<_>>(),
            [uid, uid]
        );
    }
}
