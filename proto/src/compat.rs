//! Traits that released messages have, but that can no longer be derived for them.

use crate::v1::SourceStream;
use std::hash::{Hash, Hasher};

/// The only floating-point field, `recoverable_share`, is between 0 and 1.
impl Eq for SourceStream {}

impl Hash for SourceStream {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.source.hash(state);
    }
}

#[cfg(test)]
mod tests {
    use crate::v1;
    use std::{collections::HashSet, hash::Hash};

    fn count_distinct<T: Clone + Default + Eq + Hash>(change: impl FnOnce(&mut T)) -> usize {
        let mut changed = T::default();
        change(&mut changed);
        HashSet::from([T::default(), changed.clone(), changed]).len()
    }

    #[test]
    fn released_messages_can_be_members_of_a_set() {
        let counts = [
            count_distinct(|stream: &mut v1::SourceStream| stream.recoverable_share = Some(0.5)),
            count_distinct(|agent: &mut v1::Agent| agent.shared_keys.push(v1::SharedKeys::default())),
            count_distinct(|check: &mut v1::RunCheckResponse| {
                check.members.push(v1::SourceMember::default())
            }),
        ];
        assert_eq!(counts, [2; 3]);
    }
}
