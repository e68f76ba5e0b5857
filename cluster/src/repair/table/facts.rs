//! The inputs of the recovery table. Each has few values, so that a test can try them all.

use crate::repair::Hold;

/// A type whose values can be listed.
#[cfg(test)]
pub(super) trait Finite: Sized + Copy {
    fn all() -> Vec<Self>;
}

#[cfg(test)]
impl Finite for bool {
    fn all() -> Vec<bool> {
        vec![false, true]
    }
}

#[cfg(test)]
impl Finite for Option<Hold> {
    fn all() -> Vec<Self> {
        vec![None, Some(Hold::Elections), Some(Hold::Votes)]
    }
}

/// Defines an enum or a struct, and lists its values for the test.
macro_rules! finite {
    ($(#[$doc:meta])+ enum $name:ident { $($(#[$about:meta])+ $variant:ident $(($facts:ty))?,)+ }) => {
        $(#[$doc])+
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum $name {
            $($(#[$about])+ $variant $(($facts))?,)+
        }

        #[cfg(test)]
        impl Finite for $name {
            fn all() -> Vec<Self> {
                [$(finite!(@values $name::$variant $(, $facts)?)),+].concat()
            }
        }
    };
    ($(#[$doc:meta])+ struct $name:ident { $($(#[$about:meta])+ $field:ident: $kind:ty,)+ }) => {
        $(#[$doc])+
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub struct $name {
            $($(#[$about])+ pub $field: $kind,)+
        }

        #[cfg(test)]
        impl Finite for $name {
            fn all() -> Vec<Self> {
                let mut all = vec![$name { $($field: <$kind>::all()[0],)+ }];
                $(all = Vec::from_iter(all.into_iter().flat_map(|others| {
                    <$kind>::all().into_iter().map(move |$field| $name { $field, ..others })
                }));)+
                all
            }
        }
    };
    (@values $variant:expr) => { vec![$variant] };
    (@values $variant:expr, $facts:ty) => { Vec::from_iter(<$facts>::all().into_iter().map($variant)) };
}

finite! {
    /// A replica's situation.
    enum Finding {
        /// At the start, the log lacks an entry or its checkpoint, and no peer has supplied it.
        Gap(Gap),
        /// A running member cannot read a log entry.
        UnreadableEntry(UnreadableEntry),
        /// A running member cannot read a live message.
        Message(Message),
        /// A running member gets a Raft request, or its election is due.
        Member(Member),
        /// The metadata have caught up, and can confirm the voters in a stored log.
        Voters(Voters),
        /// A peer has sent its roster.
        Roster(Roster),
    }
}

finite! {
    /// The facts of [`Finding::Gap`].
    struct Gap {
        /// The peers that have the committed entries after the gap.
        cover: Cover,
        /// Every other holder of the group has answered.
        all_answered: bool,
        /// The operator has permitted the node to give up entries.
        may_lose: bool,
    }
}

finite! {
    /// The peers that have every committed entry that a cut would discard.
    enum Cover {
        /// No peer needs to have them, because the node discards the whole log when it starts.
        NotNeeded,
        /// A leader that a majority follows.
        Leader,
        /// Peers, none of which is known to lead.
        Peers,
        /// The answers do not show that.
        None,
    }
}

finite! {
    /// The facts of [`Finding::UnreadableEntry`].
    struct UnreadableEntry {
        /// A peer has sent a copy.
        is_supplied: bool,
        /// This member has applied the entry.
        is_applied: bool,
        /// The next start could cut the log before the entry.
        can_cut: bool,
        /// A voter has purged the entry, and could take the leadership.
        has_successor: bool,
    }
}

finite! {
    /// The facts of [`Finding::Message`].
    struct Message {
        /// A holder has sent a copy.
        is_supplied: bool,
        /// Every other holder has answered.
        all_answered: bool,
    }
}

finite! {
    /// The facts of [`Finding::Member`].
    struct Member {
        /// The sender of the request. For an election, it is [`Peer::Trusted`].
        peer: Peer,
        /// Whether the log has all that the member acknowledged.
        log: Log,
        /// The result of the last [`Finding::Voters`], or the restriction until the first.
        hold: Option<Hold>,
        /// The node is not outdated, and has the status of a majority.
        is_confirmed: bool,
    }
}

finite! {
    /// What a node knows of the sender of a Raft request.
    enum Peer {
        /// Its status has not arrived since this node started.
        Unheard,
        /// It lacks a committed membership, or this node has forked from it.
        Outdated,
        /// Neither.
        Trusted,
    }
}

finite! {
    /// How far a member has recovered.
    enum Log {
        /// The member does not know yet which votes and entries it may have lost.
        AwaitsReports,
        /// It has adopted its peers' vote, and its log ends before theirs.
        BelowFloor,
        /// It has lost nothing, or has all of it again.
        Whole,
    }
}

finite! {
    /// The facts of [`Finding::Voters`].
    struct Voters {
        /// No other node holds the group, and this replica lacks entries or names other voters.
        only_replica_went_back: bool,
        /// What the other holders have reported.
        reports: Reports,
        /// The voters in this member's log.
        logged: Logged,
    }
}

finite! {
    /// What a member's peers have reported about their logs.
    enum Reports {
        /// The node is not recovering.
        NotNeeded,
        /// Some holder has not reported, and no known log names the current voters.
        NoCurrentLog,
        /// This member is the only voter and has lost entries, which no leader can return.
        OnlyVoterWentBack,
        /// As before, but the holder of the most recent log has not started its replica.
        HeirNotStarted,
        /// Recovery knows which voters to ask.
        Enough,
    }
}

finite! {
    /// The voters in a member's log, compared with those in the current metadata.
    enum Logged {
        /// All of them.
        AllVoters,
        /// This member alone, although others vote.
        OnlyItself,
        /// Any other set.
        TooFew,
    }
}

finite! {
    /// The facts of [`Finding::Roster`].
    struct Roster {
        /// The roster's membership has a higher id and index than this node's.
        is_later: bool,
        /// This node can have committed entries that the cluster does not have.
        has_forked: bool,
        /// Its log outranks the membership, or it has a majority while the sender still applies.
        may_have_forked: bool,
        /// The sender votes in all durable base groups.
        can_restore: bool,
    }
}
