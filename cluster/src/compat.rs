//! Paths of earlier releases whose items now live elsewhere.

#![allow(missing_docs)]

pub use crate::log::reclaim;

pub mod founding {
    pub use crate::bootstrap::{InitialMembers as Founders, *};

    pub mod alone {
        pub use crate::bootstrap::standalone::{
            Standalone as Alone, standalone_incarnation as who_is_alone, *,
        };
    }

    pub mod driver {
        pub use crate::bootstrap::driver::{Bootstrap as Founding, Bootstrapped as Founded, *};
    }
}

pub mod grid {
    pub use crate::ticks::{
        first_tick as first_line, next_tick as next_line, on_even_tick as on_second_line,
    };
}

pub mod silence {
    pub use crate::timeouts::{
        CONNECTION_ENDS_AFTER, FailureTimeout as Silence, LEADER_LEASE as SURE,
        METADATA_LEASE as FENCE,
    };
}
