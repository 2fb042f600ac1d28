//! Names the key of a plan's step that corresponds to the option which a failed restore advises.

use holdfast_core::{Code, Fault};

/// Adds that key to the advice of a fault. Other faults are unchanged.
pub(crate) fn for_step(mut fault: Fault) -> Fault {
    let keys = match fault.code {
        Some(Code::NeedsInPlace) => "`in_place: true`",
        Some(Code::NeedsReplace) => "`replace: true`",
        Some(Code::NeedsRename) => "`database` and `rename`",
        Some(Code::NeedsRenameOrReplace) => "`database` and `rename`, or `replace: true`",
        Some(Code::NeedsExisting) => "`existing` to `skip` or `replace`",
        Some(Code::NeedsNoOwner) => "`no_owner: true`",
        Some(Code::NeedsTablespace) => "`tablespaces`",
        Some(Code::NeedsAcceptLoss) => "`accept_loss: true`",
        _ => return fault,
    };
    // Without a hint, the message ends with the advice.
    let advice = fault.hint.as_mut().unwrap_or(&mut fault.message);
    advice.push_str(&format!(" (in a plan's step, set {keys})"));
    fault
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_core::fault::conflict;

    #[test]
    fn only_the_code_selects_the_key() {
        let text = "/srv/--replace is not empty";
        assert_eq!(for_step(conflict(text)).message_with_hint(), text);

        let fault = conflict(text).with_hint("use --in-place");
        assert_eq!(
            for_step(fault.with_code(Code::NeedsInPlace)).message_with_hint(),
            format!("{text}; use --in-place (in a plan's step, set `in_place: true`)")
        );
    }
}
