//! The jobs of an agent.

use crate::Driver;
use holdfast_engine::driver::AgentDriver;

impl AgentDriver for Driver {}
