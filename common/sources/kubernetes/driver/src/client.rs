//! The restores on the operator's machine.

use crate::Driver;
use holdfast_restore_core::client::ClientDriver;

impl ClientDriver for Driver {}
