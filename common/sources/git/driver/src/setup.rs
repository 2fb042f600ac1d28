//! Discovery and `protect`.

use crate::Driver;
use holdfast_engine::setup::SetupDriver;

impl SetupDriver for Driver {}
