//! Reads the output of a backup command, and reports end of file only if the output is complete.

use holdfast_core::{ErrorKind, Fault, Size, format_size};
use holdfast_engine::config::commands::{CommandConfig, LAST_LINE_MAX};
use holdfast_restore::command::Process;
use std::io::{self, Read};

pub(super) struct Output<'c> {
    pub process: Process,
    config: &'c CommandConfig,
    len: u64,
    /// The last bytes of the output, which are compared with the `last_line` setting.
    last_bytes: Vec<u8>,
    /// The command's error behind the last read error, which `io::Error` carries only as text.
    pub failure: Option<Fault>,
}

impl<'c> Output<'c> {
    pub fn new(process: Process, config: &'c CommandConfig) -> Self {
        Self {
            process,
            config,
            len: 0,
            last_bytes: Vec::new(),
            failure: None,
        }
    }

    fn read_checked(&mut self, buffer: &mut [u8]) -> Result<usize, Fault> {
        let len = self.process.read(buffer)?;
        self.len += len as u64;
        if let Some(Size(max)) = self.config.max_size.filter(|Size(max)| self.len > *max) {
            let reason = format!("wrote more than its max_size of {}", format_size(max));
            return Err(self.process.error(ErrorKind::TooLarge, &reason));
        }
        self.last_bytes
            .extend_from_slice(&buffer[len.saturating_sub(LAST_LINE_MAX)..len]);
        self.last_bytes
            .drain(..self.last_bytes.len().saturating_sub(LAST_LINE_MAX));
        match self.incomplete_reason(len == 0) {
            Some(reason) => Err(self.process.error(ErrorKind::Corrupt, &reason)),
            None => Ok(len),
        }
    }

    /// Returns the reason why the output is incomplete. Returns `None` if it is complete or has not ended yet.
    fn incomplete_reason(&self, is_finished: bool) -> Option<String> {
        if !is_finished {
            return None;
        }
        if self.len < self.config.min_bytes() {
            let (len, min) = (format_size(self.len), format_size(self.config.min_bytes()));
            return Some(format!(
                "succeeded but wrote {len}, less than its min_size of {min}"
            ));
        }
        let expected = self.config.last_line.as_ref()?;
        let last = self
            .last_bytes
            .trim_ascii_end()
            .rsplit(|byte| *byte == b'\n')
            .next();
        (!last.is_some_and(|line| line.starts_with(expected.as_bytes())))
            .then(|| "succeeded, but its output is incomplete: the end does not match last_line".into())
    }
}

impl Read for Output<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if buffer.is_empty() {
            return Ok(0);
        }
        self.read_checked(buffer).map_err(|failure| {
            let error = io::Error::other(failure.to_string());
            self.failure = Some(failure);
            error
        })
    }
}
