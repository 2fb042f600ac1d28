//! Defines a JSON row together with its conversion from a protocol message.

use super::{id, optional_id, source, text};
use crate::format::time;
use bytes::Bytes;
use holdfast_core::{ClusterId, Fault, JobId, SnapshotId, SourceRef, StoreId, VaultId};
use holdfast_net::job_records;
use holdfast_proto::v1;
use std::convert::identity;

/// Defines a struct, and implements `From` or `TryFrom` to convert a message to it.
///
/// A field is converted by [`FromWire`](crate::rows::FromWire) from the message field of the same name, unless it is
/// followed by `= expression`. The pattern after the struct names the remaining fields of the message, so that a
/// forgotten field is a compile error. Expressions can use all fields of the message, and are evaluated first.
///
/// ```text
/// row! {
///     #[derive(Serialize)]
///     struct TaskRow {
///         name: String,
///         checked_at: Option<String> = time(stepped_at),
///         done_at: Option<String>,
///         error: Option<String>,
///     }
///     from v1::Task { stepped_at, done: _ }
/// }
/// ```
///
/// Write `try_from` if a conversion can fail; its error is a `Fault`. After the pattern, `with name = function` provides
/// a variable that `function` computes from a reference to the whole message.
#[macro_export]
macro_rules! row {
    (
        $(#[$attribute:meta])*
        $visibility:vis struct $name:ident {
            $($(#[$field_attribute:meta])* $field_visibility:vis $field:ident: $type:ty $(= $value:expr)?,)*
        }
        $conversion:ident $($message:tt)*
    ) => {
        $(#[$attribute])*
        $visibility struct $name { $($(#[$field_attribute])* $field_visibility $field: $type,)* }

        $crate::row!(@sort [$(($field $(= $value)?))*] [] [] $conversion $name $($message)*);
    };

    // Sorts the fields into those that are converted by type and those that have an expression.
    (@sort [($field:ident) $($fields:tt)*] [$($same:tt)*] $computed:tt $($rest:tt)*) => {
        $crate::row!(@sort [$($fields)*] [$($same)* $field] $computed $($rest)*);
    };
    (@sort [($field:ident = $value:expr) $($fields:tt)*] $same:tt [$($computed:tt)*] $($rest:tt)*) => {
        $crate::row!(@sort [$($fields)*] $same [$($computed)* $field: $value,] $($rest)*);
    };

    (@sort [] $same:tt $computed:tt from $name:ident $module:ident::$message:ident $($rest:tt)*) => {
        impl<E> $crate::rows::FromWire<$module::$message, E> for $name {
            $crate::row!(@function E, $same $computed $module::$message $($rest)*);
        }

        impl From<$module::$message> for $name {
            fn from(wire: $module::$message) -> Self {
                let Ok(row) = <Self as $crate::rows::FromWire<_, ::std::convert::Infallible>>::from_wire(wire);
                row
            }
        }
    };
    (@sort [] $same:tt $computed:tt try_from $name:ident $module:ident::$message:ident $($rest:tt)*) => {
        impl $crate::rows::FromWire<$module::$message, ::holdfast_core::Fault> for $name {
            $crate::row!(@function ::holdfast_core::Fault, $same $computed $module::$message $($rest)*);
        }

        impl TryFrom<$module::$message> for $name {
            type Error = ::holdfast_core::Fault;
            fn try_from(wire: $module::$message) -> ::holdfast_core::Result<Self> {
                $crate::rows::FromWire::from_wire(wire)
            }
        }
    };

    (
        @function $error:ty, [$($same:ident)*] [$($computed:tt)*]
        $module:ident::$message:ident $({ $($others:tt)* })? $(with $variable:ident = $function:path)?
    ) => {
        fn from_wire(wire: $module::$message) -> ::std::result::Result<Self, $error> {
            $(let $variable = $function(&wire);)?
            let $module::$message { $($same,)* $($($others)*)? } = wire;
            Ok(Self { $($computed)* $($same: $crate::rows::FromWire::<_, $error>::from_wire($same)?,)* })
        }
    };
}

/// Converts the message field `W` to a field of a row. A conversion that cannot fail is implemented for every error `E`.
///
/// | Message | Row | Conversion |
/// | --- | --- | --- |
/// | `String`, `u64` | `Option` of the same type | `None` if it is empty or 0 |
/// | `u64` | `Option<String>` | A [`time`]; `None` if it is 0 |
/// | `Bytes` | `String` | Hexadecimal digits |
/// | `Bytes` | An ID, or an `Option` of one | Fails if it is malformed; `None` if it is empty |
/// | A message | Its row or job record | Field by field |
/// | `Option`, `Vec` | The same | Each element |
pub trait FromWire<W, E>: Sized {
    /// Converts the field.
    fn from_wire(wire: W) -> Result<Self, E>;
}

impl<W, E, T: FromWire<W, E>> FromWire<Option<W>, E> for Option<T> {
    fn from_wire(wire: Option<W>) -> Result<Self, E> {
        wire.map(T::from_wire).transpose()
    }
}

impl<W, E, T: FromWire<W, E>> FromWire<Vec<W>, E> for Vec<T> {
    fn from_wire(wire: Vec<W>) -> Result<Self, E> {
        wire.into_iter().map(T::from_wire).collect()
    }
}

macro_rules! infallible {
    ($($wire:ty => $row:ty = $function:expr,)*) => {$(
        impl<E> FromWire<$wire, E> for $row {
            fn from_wire(wire: $wire) -> Result<Self, E> {
                Ok($function(wire))
            }
        }
    )*};
}

infallible! {
    bool => bool = identity,
    i32 => i32 = identity,
    i64 => i64 = identity,
    u32 => u32 = identity,
    u64 => u64 = identity,
    String => String = identity,
    v1::RecoveredData => v1::RecoveredData = identity,
    v1::StreamPosition => v1::StreamPosition = identity,
    String => Option<String> = text,
    u64 => Option<u64> = non_zero,
    u64 => Option<String> = time,
    Bytes => String = hex::encode,
    v1::CheckFinding => holdfast_job::finding::Finding = From::from,
    v1::DamagedBlock => job_records::DamagedBlock = From::from,
    v1::RestoredTablespace => job_records::RestoredTablespace = From::from,
    v1::RunStats => job_records::RunStats = From::from,
    v1::TableRows => job_records::TableRows = From::from,
    v1::TestCheck => job_records::TestCheck = From::from,
}

fn non_zero(number: u64) -> Option<u64> {
    (number > 0).then_some(number)
}

macro_rules! ids {
    ($($id:ty),*) => {$(
        impl FromWire<Bytes, Fault> for $id {
            fn from_wire(wire: Bytes) -> Result<Self, Fault> {
                id(&wire)
            }
        }

        impl FromWire<Bytes, Fault> for Option<$id> {
            fn from_wire(wire: Bytes) -> Result<Self, Fault> {
                optional_id(&wire)
            }
        }
    )*};
}

ids!(ClusterId, JobId, SnapshotId, StoreId, VaultId);

impl FromWire<Option<v1::SourceRef>, Fault> for SourceRef {
    fn from_wire(wire: Option<v1::SourceRef>) -> Result<Self, Fault> {
        source(wire)
    }
}

#[cfg(test)]
mod tests {
    use crate::rows::{SnapshotRow, tests::snapshot};
    use holdfast_core::ErrorKind;
    use holdfast_proto::v1;

    fn message() -> v1::Snapshot {
        v1::Snapshot {
            id: vec![1; 16].into(),
            source: Some(v1::SourceRef {
                agent: "web1".into(),
                source: "a".into(),
            }),
            vault: vec![9; 16].into(),
            root_hash: vec![0xab, 0x01].into(),
            hold: "audit".into(),
            ..v1::Snapshot::default()
        }
    }

    #[test]
    fn fields_are_converted_by_their_type() {
        let row = SnapshotRow::try_from(message()).unwrap();
        assert_eq!(
            (row.root_hash.as_str(), row.hold.as_deref()),
            ("ab01", Some("audit"))
        );
        assert_eq!((row.policy, row.job, row.finished_at), (None, None, None));
        let row = snapshot(2);
        assert_eq!(row.finished_at.as_deref(), Some("1970-01-01T00:00:02.000Z"));
        assert_eq!(row.finished_millis, 2000);
    }

    #[test]
    fn a_malformed_id_in_a_nested_message_is_refused() {
        let mut wire = message();
        wire.lost_items.push(v1::LostItem {
            last_copy: vec![1; 15].into(),
            ..v1::LostItem::default()
        });
        assert_eq!(SnapshotRow::try_from(wire).unwrap_err().kind, ErrorKind::Internal);
    }
}
