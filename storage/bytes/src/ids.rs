//! The ids that several crates share. Each has its own type, so that one cannot be passed for another.

/// Defines ids that are stored, sent and shown as their numbers.
#[macro_export]
macro_rules! ids {
    ($($(#[$doc:meta])* $name:ident($number:ty);)*) => {$(
        $(#[$doc])*
        #[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[derive(::serde::Serialize, ::serde::Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub $number);

        impl $name {
            /// The highest id.
            pub const MAX: $name = $name(<$number>::MAX);

            /// The binary form.
            #[inline]
            pub const fn to_le_bytes(self) -> [u8; size_of::<$number>()] {
                self.0.to_le_bytes()
            }
        }

        impl ::std::fmt::Display for $name {
            fn fmt(&self, f: &mut ::std::fmt::Formatter<'_>) -> ::std::fmt::Result {
                ::std::fmt::Display::fmt(&self.0, f)
            }
        }

        impl ::std::fmt::Debug for $name {
            fn fmt(&self, f: &mut ::std::fmt::Formatter<'_>) -> ::std::fmt::Result {
                ::std::fmt::Display::fmt(self, f)
            }
        }
    )*};
}

ids! {
    /// A queue's id: the index of the command that created it. It is never reused, even for a queue
    /// of the same name.
    QueueId(u64);
    /// A node's number in its cluster, from 1. It is never reused.
    NodeId(u64);
    /// A group's number. 0 is the metadata group.
    GroupId(u32);
    /// A member of a Raft group: `admission << 55 | generation << 32 | node id << 16 | log epoch`.
    MemberId(u64);
}

impl GroupId {
    /// The groups from `self` up to, and without, `end`.
    pub fn up_to(self, end: GroupId) -> impl DoubleEndedIterator<Item = GroupId> + Clone {
        (self.0..end.0).map(GroupId)
    }

    /// The group that is `count` places after this one.
    pub const fn plus(self, count: u32) -> GroupId {
        GroupId(self.0 + count)
    }
}

/// openraft's test suite numbers its members.
impl From<u64> for MemberId {
    fn from(number: u64) -> MemberId {
        MemberId(number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_has_the_forms_of_its_number() {
        let id = MemberId(0x0102);
        assert_eq!(id.to_le_bytes(), [2, 1, 0, 0, 0, 0, 0, 0]);
        assert_eq!(format!("{id} {:?}", [id]), "258 [258]");
        assert_eq!(serde_json::to_string(&id).unwrap(), "258");
        assert_eq!(serde_json::from_str::<MemberId>("258").unwrap(), id);
    }
}
