//! Finds the highest database number that a sequence of commands refers to. A server needs that database to replay
//! them.

/// Maximum length of an argument that can be a database number.
const NUMBER_LEN_MAX: usize = 10;

/// Tracks the highest database number. Arguments are passed in incrementally.
#[derive(Clone, Default)]
pub(crate) struct DatabaseTracker {
    /// The index of the current command's first argument that can be a database. The name has index 0.
    first_candidate: Option<u64>,
    /// The index of the current argument.
    index: u64,
    /// The start of the current argument.
    argument: Vec<u8>,
    pub highest: u32,
}

impl DatabaseTracker {
    /// Begins a command whose name is in lower case.
    pub fn begin(&mut self, name: &[u8]) {
        self.index = 1;
        self.first_candidate = match name {
            b"select" | b"swapdb" => Some(1),
            b"move" => Some(2),
            // COPY source destination [DB number] [REPLACE]
            b"copy" => Some(4),
            _ => None,
        };
    }

    /// Appends bytes to the current argument. Keeps just enough to recognise that a long argument is not a database
    /// number.
    pub fn add(&mut self, part: &[u8]) {
        if self.first_candidate.is_some_and(|first| self.index >= first)
            && self.argument.len() <= NUMBER_LEN_MAX
        {
            self.argument.extend(part.iter().take(NUMBER_LEN_MAX + 1));
        }
    }

    pub fn end_argument(&mut self) {
        let number = str::from_utf8(&self.argument)
            .ok()
            .and_then(|text| text.parse().ok());
        self.highest = self.highest.max(number.unwrap_or(0));
        self.argument.clear();
        self.index += 1;
    }

    pub fn end_command(&mut self) {
        self.first_candidate = None;
    }
}
