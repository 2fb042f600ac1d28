//! Copies the fields that have the same name in a catalog record and in its message.

use crate::catalog::model::{Recovered, RecoverySpec, RestoreOptions, TableRows, TestCheck, Verdict};
use bytes::Bytes;
use holdfast_core::{ClusterId, JobId, Name, SnapshotId, VaultId};
use holdfast_proto::v1;

/// Builds one struct from another: `convert!(value, Source { others } => Target { same; computed })`.
///
/// - `same` lists the fields that both structs have. [`Convert`] converts them by type, and does not validate them.
/// - `computed` initialises the other fields of the target, as in a struct expression.
/// - `{ others }` is a pattern for the other fields of the source, which `computed` can use. A forgotten field is a
///   compile error, unless the pattern ends with `..`.
///
/// `computed` and `{ others }` are optional.
macro_rules! convert {
    (
        $value:expr, $($source:ident)::+ $({ $($others:tt)* })? =>
        $($target:ident)::+ { $($same:ident),+ $(,)? $(; $($computed:tt)*)? }
    ) => {{
        use $crate::wire::fields::Convert as _;
        let $($source)::+ { $($same,)+ $($($others)*)? } = $value;
        $($target)::+ { $($same: $same.convert(),)+ $($($computed)*)? }
    }};
}
pub(crate) use convert;

/// Copies a field as the type `T`. An absent ID, name or text becomes an empty one.
pub(crate) trait Convert<T> {
    fn convert(&self) -> T;
}

impl<A: Convert<B>, B> Convert<Vec<B>> for Vec<A> {
    fn convert(&self) -> Vec<B> {
        self.iter().map(A::convert).collect()
    }
}

impl<A: Convert<B>, B> Convert<Option<B>> for Option<A> {
    fn convert(&self) -> Option<B> {
        self.as_ref().map(A::convert)
    }
}

/// Implements `Convert<Target>` for each listed type, as `Target: Source, Source => |value| expression;`.
macro_rules! conversions {
    ($($target:ty: $($source:ty),+ => |$value:ident| $result:expr;)*) => {$($(
        impl Convert<$target> for $source {
            fn convert(&self) -> $target {
                let $value = self;
                $result
            }
        }
    )+)*};
}

conversions! {
    bool: bool => |flag| *flag;
    i32: i32 => |number| *number;
    i64: i64 => |number| *number;
    u32: u32 => |number| *number;
    u64: u64 => |number| *number;
    String: String => |text| text.clone();
    String: Name => |name| name.to_string();
    String: Option<Name> => |name| name.as_ref().map(Name::to_string).unwrap_or_default();
    String: Option<String> => |text| text.clone().unwrap_or_default();
    String: Verdict => |verdict| verdict.as_str().into();
    Bytes: Vec<u8>, [u8; 32] => |bytes| Bytes::copy_from_slice(bytes);
    Bytes: ClusterId, JobId, SnapshotId, VaultId => |id| Bytes::copy_from_slice(id.as_bytes());
    Bytes: Option<ClusterId>, Option<JobId>, Option<SnapshotId>, Option<VaultId> =>
        |id| id.as_ref().map(Convert::convert).unwrap_or_default();
    v1::Recovered: Recovered => |record| record.clone().into();
    v1::RecoverySpec: RecoverySpec => |record| record.clone().into();
    v1::RestoreOptions: RestoreOptions => |record| record.clone().into();
    v1::TableRows: TableRows => |record| record.clone().into();
    v1::TestCheck: TestCheck => |record| record.clone().into();
}
