//! The properties and labels of a source kind that the restore and source pages use.

use holdfast_kind::restore::Restore;
use minijinja::{Value, context, value::Serde};

/// The restore rules of a kind. An unknown kind is restored as plain files.
pub(in crate::console) fn rules(kind: &str) -> &'static Restore {
    holdfast_specs::find(kind).map_or(&Restore::DEFAULT, |kind| &kind.restore)
}

/// The template value `traits` of a kind.
pub(in crate::console) fn traits(rules: &Restore) -> Value {
    context! {
        options => rules.help.options.split(' ').map(str::to_owned).collect::<Value>(),
        is_log => rules.is_log(),
        replays_stream => rules.replays_stream,
        starts_server => rules.starts_server(),
        ..Value::from(Serde(&rules.console))
    }
}

/// The template value `traits` of a log source.
pub(in crate::console) fn log_traits() -> Value {
    traits(&Restore {
        directory: None,
        ..Restore::DEFAULT
    })
}
