//! Typed access to JSON documents, generated from `crates/api/schema` by `crates/api/build.rs`.
//!
//! A view borrows a document and has one method for each field: `Pod::of(&object).spec().node_name()`. Reading
//! never fails and never allocates:
//!
//! - An absent string, number or boolean reads as its zero value. Where Kubernetes distinguishes absent from zero
//!   (`?` in the schema), the method returns an `Option`.
//! - An absent struct, [`List`] or [`Map`] reads as empty, and `exists()` tells the two apart.
//! - A field that `views.schema` lists under `json` also has a method that returns it as written: `port_json()`.
//! - A closed set of strings is an enum, with `Unset` for an absent field and `Other` for any unlisted value.
//!
//! An [`Edit`] changes single fields in place and leaves all others, known or not, as they are:
//! `Pod::edit(&mut object).spec().node_name().set("a")`.
//!
//! A view does not check the document's kind. The view of a kind has the constants `KIND`, its row in
//! [`crate::kinds`], and `ID`, its group and name for use in patterns.

mod edit;
#[cfg(test)]
mod tests;
mod view;

use jiff::Timestamp;

use crate::kinds::Kind;
use crate::object::Object;
use crate::quantity::Quantity;
pub use edit::Edit;
pub use generated::*;
pub use view::{List, Map, Read, View};

macro_rules! string_enum {
    ($name:ident: $($value:ident)*) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum $name<'a> {
            $($value,)*
            /// The field is absent.
            Unset,
            /// Any other value, including the empty string.
            Other(&'a str),
        }

        impl<'a> $name<'a> {
            /// The value as it is stored; empty for `Unset`.
            #[inline]
            pub fn as_str(self) -> &'a str {
                match self {
                    $(Self::$value => stringify!($value),)*
                    Self::Unset => "",
                    Self::Other(text) => text,
                }
            }

            /// This value, or `default` if the field is absent.
            #[inline]
            pub fn or(self, default: Self) -> Self {
                if matches!(self, Self::Unset) { default } else { self }
            }
        }

        impl<'a> Read<'a> for $name<'a> {
            #[inline]
            fn read(value: &'a Value) -> Self {
                match value.as_str() {
                    $(Some(stringify!($value)) => Self::$value,)*
                    None => Self::Unset,
                    Some(text) => Self::Other(text),
                }
            }
        }

        impl From<$name<'_>> for Value {
            #[inline]
            fn from(value: $name<'_>) -> Value {
                if matches!(value, $name::Unset) { Value::Null } else { value.as_str().into() }
            }
        }
    };
}

#[allow(clippy::all, reason = "generated code, with names from the schema")]
mod generated {
    use serde_json::Value;

    use super::{Amount, Edit, IntOrString, List, Map, Opaque, Read, Time, View};
    use crate::kinds::{GroupKind, Kind};

    include!(concat!(env!("OUT_DIR"), "/typed.rs"));
}

mod marker {
    pub enum Amount {}
    pub enum IntOrString {}
    pub enum Opaque {}
    pub enum Time {}
}

/// A resource quantity, such as `500m` or `2Gi`.
pub type Amount<'a> = View<'a, marker::Amount>;
/// A number, or a string such as a percentage or the name of a port.
pub type IntOrString<'a> = View<'a, marker::IntOrString>;
/// Free-form JSON, or a type that occurs only in unsupported fields.
pub type Opaque<'a> = View<'a, marker::Opaque>;
/// An RFC 3339 time.
pub type Time<'a> = View<'a, marker::Time>;

impl Amount<'_> {
    /// `None` if the amount is absent or invalid.
    pub fn quantity(self) -> Option<Quantity> {
        match self.json().as_str() {
            Some(text) => Quantity::parse(text).ok(),
            None => Quantity::parse(&self.json().as_number()?.to_string()).ok(),
        }
    }
}

impl<'a> IntOrString<'a> {
    pub fn as_int(self) -> Option<i64> {
        self.json().as_i64()
    }

    pub fn as_str(self) -> Option<&'a str> {
        self.json().as_str()
    }
}

impl<'a> Time<'a> {
    /// The time as it is stored; empty if it is absent.
    pub fn as_str(self) -> &'a str {
        Read::read(self.json())
    }

    /// `None` if the time is absent or invalid.
    pub fn timestamp(self) -> Option<Timestamp> {
        self.json().as_str()?.parse().ok()
    }
}

impl Pod<'_> {
    /// Whether the pod has succeeded or failed, so that none of its containers runs again.
    pub fn has_ended(self) -> bool {
        matches!(self.status().phase(), PodPhase::Succeeded | PodPhase::Failed)
    }
}

impl<'a> PodSpec<'a> {
    /// The ports of the main containers, followed by those of the sidecars.
    pub fn ports(self) -> impl Iterator<Item = ContainerPort<'a>> {
        let sidecars = self.init_containers().filter(|init| init.restart_policy() == RestartPolicy::Always);

        self.containers().chain(sidecars).flat_map(Container::ports)
    }
}

impl Endpoint<'_> {
    /// Whether its pod is shutting down, but still passes its readiness probe.
    pub fn serves_while_terminating(self) -> bool {
        let conditions = self.conditions();

        conditions.terminating() == Some(true) && conditions.serving() != Some(false)
    }
}

impl OwnerReference<'_> {
    pub fn is_controller(self) -> bool {
        self.controller() == Some(true)
    }

    /// The owner's kind, if it is one that keeps a number of interchangeable pods.
    pub fn replicating_kind(self) -> Option<&'static Kind> {
        [ReplicaSet::KIND, ReplicationController::KIND].into_iter().find(|kind| self.is(kind))
    }

    /// Whether the owner has this kind's group and name. A reference without an `apiVersion` matches by name.
    pub fn is(self, kind: &Kind) -> bool {
        let group = self.api_version().split_once('/').map_or("", |(group, _)| group);
        self.kind() == kind.kind && (group == kind.group || self.api_version().is_empty())
    }
}

impl Object {
    /// The metadata, for an object of any kind.
    pub fn meta(&self) -> ObjectMeta<'_> {
        AnyObject::of(self).metadata()
    }

    /// An editor of the metadata, for an object of any kind.
    pub fn edit_meta<'a>(&mut self) -> Edit<'_, ObjectMeta<'a>> {
        Edit::new(&mut self.0, vec!["metadata"])
    }
}
