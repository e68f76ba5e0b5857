//! Keeps the 0.1.0 paths of items that are defined in other crates or under other names.

#![allow(missing_docs, deprecated, reason = "hidden re-exports")]

/// Gives `Node::api`, `Node::set_api` and `Node::shovels` their released types.
mod upper_layers {
    use std::sync::Arc;

    use leveret_management::{Api, ApiSlot};
    use leveret_node::{Node, UpperLayers};

    pub struct Broker;

    impl UpperLayers<Broker> for Node {
        type Api = Api;
        type Shovels = leveret_shovel::registry::Shovels;

        fn store_api(&self, api: &Arc<Api>) {
            self.extension::<ApiSlot>().set(api);
        }

        fn stored_api(&self) -> Option<Arc<Api>> {
            self.extension::<ApiSlot>().get()
        }
    }
}

pub mod aside {
    pub use leveret_replication::blocking::{LONG_BYTES, run_blocking as aside};
}

pub mod channel {
    pub use leveret_amqp::channel::{Channel, METHOD_EXPECTED, Publish, put_return};
    pub use leveret_node::outbox::{ChannelReport, ConsumerReport};
    pub use leveret_node::traffic::channel::{Flow, FlowTotals};
}

pub mod connection {
    pub use leveret_amqp::connection::{Connection, OUTPUT_BYTES_MAX, Peer, Reading, name};

    pub mod batch {
        pub use leveret_node::publisher::{
            Batch, Confirmed, ENTRY_BYTES_MAX, GroupBatch, InSession, Mark,
        };
    }

    pub mod confirms {
        pub use leveret_node::InFlightBudget as Sharers;
        pub use leveret_node::publisher::{Confirms, Pending};
    }

    pub mod core {
        pub use leveret_amqp::connection::{Core, Fault, Hold};
        pub use leveret_node::auth::Principal as Session;
    }

    pub mod replies {
        pub use leveret_node::publisher::SentReply;
    }

    pub mod routes {
        pub use leveret_amqp::connection::RouteCache;
        pub use leveret_node::Route;
    }
}

pub mod ctl {
    pub use crate::admin::{
        CtlServer, FEATURE_FLAGS, answer_command, answer_here, answer_remote, is_of_vhost,
        only_shows,
    };
    pub use leveret_ctl::protocol::SOCKET_NAME;
    pub use leveret_ctl::{DATA_VARIABLE, Tool, salt};
    pub use leveret_node::admin::handle_external as answer_distant;

    pub mod client {
        pub use leveret_ctl::client::{Console, main, run};
    }

    pub mod protocol {
        pub use leveret_ctl::protocol::{
            Answer, Failure, Output, REPLY_BYTES_MAX, REQUEST_BYTES_MAX, Reply, Request, VERSION,
            cell,
        };

        pub mod exit {
            pub use leveret_ctl::protocol::exit::{
                CANNOT_CREATE, DATA_ERROR, NO_USER, OK, SOFTWARE, TEMPORARY, UNAVAILABLE, USAGE,
            };
        }
    }
}

pub mod mirror {
    pub use leveret_node::cluster::ClusterNode as Mirror;
    pub use leveret_node::metadata::replicated::{
        MetadataHost as Keeper, MetadataMachine, QueueMachine,
    };

    pub mod alone {
        pub use leveret_node::membership::force_standalone::{begin, forget_others, prepare};
    }

    pub mod cluster {
        pub use leveret_node::cluster::{ClusterNode as Mirror, Mirrored, SessionService};

        pub mod fence {
            pub use leveret_node::metadata::lease::{
                AppliedHistory as Past, ClusterView as Sight, MetadataLease as Fence,
                PollResponse as Told, PollRound as Asking, is_given_up,
                is_reachable_only_by_peers as is_unheard,
            };
        }
    }

    pub mod compare {
        pub use leveret_node::cluster::compare::{
            CheckState as Compared, GroupCheck, ReplicaCheck as Mirrors, Verdict,
        };
    }

    pub mod generations {
        pub use leveret_node::membership::generations::{
            Generations, LogReport as Word, LossReports as Losses, RaftSlot as Slot, generation,
            global_term as lasting, lacks_log as has_nothing, member,
        };
    }

    pub mod join {
        pub use leveret_node::membership::join::{
            Prepared, apply, begin, is_member as has_place, is_member_dir as has_place_in, prepare,
        };
    }

    pub mod lead {
        pub use leveret_replication::leader::{
            GroupHost as Surroundings, LeaderInit as Beginning,
            REATTACH_TIMEOUT_MS as CLAIMS_WAIT_MS, ReplicatedGroup as MirrorGroup,
            SETTLES_HELD_BYTES, SETTLES_HELD_MS,
        };
    }

    pub mod membership {
        pub use leveret_node::membership::{
            AddressSources as Places, ClusterHost, FORGOTTEN, Membership, completion as finished,
            current_change as current, must_not_lead as leads_nothing, target_members as wanted,
        };
    }

    pub mod message {
        pub use leveret_replication::message::{
            Attach, Claim, ConsumerKey, FromLeader as Down, Item, Malformed, SessionId, SettleSeqs,
            ToLeader as Up,
        };
    }

    pub mod proposals {
        pub use leveret_replication::proposals::{
            Applied, Carrier, NumberedCommand as Numbered, OnOutcome as Told, Proposals,
            StillWanted as Wanted,
        };
    }

    pub mod remote {
        pub use leveret_node::cluster::rpc::{
            OnResponse as Told, PendingRequests as Remote, REQUEST_TIMEOUT as PATIENCE,
            RequestKind as Matter,
        };
    }

    pub mod replaced {
        pub use leveret_node::membership::replaced::{
            mark as note, may_be_member as may_be_missed, refusal, unmark as withdraw,
            wait_before_first_start as look_around,
        };

        pub async fn told(
            node: &std::sync::Arc<leveret_node::Node>,
        ) -> leveret_cluster::founding::alone::Replaced {
            crate::admin::register(node);
            leveret_node::membership::replaced::wait_for_notice(node).await
        }
    }

    pub mod reset {
        pub use leveret_node::membership::reset::{
            apply, check, check_unlocked as is_free, has_store, order,
        };
    }

    pub mod session {
        pub use leveret_replication::session::{
            CONSUMER_CREDIT_BYTES, Leader, Refused, Session, Transport,
        };
    }

    pub mod start {
        pub use crate::server::cluster_start::Begun;
        pub use crate::server::compat::start_member as run;
        pub use leveret_node::cluster::config::{founders, port_between_nodes};
        pub use leveret_node::cluster::start::{
            Members, Services, announce_and_catch_up as join_in,
        };

        pub async fn start(
            node: &std::sync::Arc<leveret_node::Node>,
            peers: leveret_cluster::peers::Peers,
            services: &Services,
            recovered: leveret_cluster::Recovered,
            members: &Members,
        ) -> Result<(), String> {
            crate::admin::register(node);
            leveret_node::cluster::start::start_groups(node, peers, services, recovered, members)
                .await
        }
    }
}

pub mod node {
    pub use leveret_cluster::identity::RESTARTING_COMMANDS as BEGIN_ANEW;
    pub use leveret_node::{
        AdminGuard as Turn, AdminLock as Turns, Alarms, Attributes, Committed, ConnectionInfo,
        Connections, Counters, Counts, ExchangeFlow, ExchangeFlows, FollowUp as After, Imported,
        InUse, Limits, Maintenance, Metadata, Node, Presence, ProcessMemory, QueueGroup,
        ReplyRoutes, ServingState as Away, StartError, StartReport, Stop, Submitted, Taken,
        Traffic, Transaction, machine_memory_bytes, process_memory,
    };
    pub use leveret_queue::{PEEK_BYTES_MAX, Settle, SettleRange};
    pub use leveret_replication::{BodyStore, Relocate};
}

pub mod outbox {
    pub use leveret_node::outbox::{Event, OUTBOX_BYTES_MAX, Outbox};
}

pub mod ticket {
    pub use leveret_node::pending_reply::{
        Answer, Asked, Orphans, PendingReply as Ticket, Proposed, Question,
    };
}

pub mod trace {
    pub use leveret_trace::{Tap, Tracing};

    pub mod event {
        pub use leveret_trace::event::{Client, Event, EventKind as What, Ids, QUEUES_MAX, reason};
    }

    pub mod firehose {
        pub use leveret_trace::firehose::{
            Content, EXCHANGE, Origin as Place, carbon_copies, delivered, published, routing_key,
        };
    }

    pub mod ring {
        pub use leveret_trace::ring::{EVENTS_MAX, PAGE_MAX, Page, RATE_MAX, Ring};
    }

    pub mod watch {
        pub use leveret_trace::watch::{SECONDS_MAX, Watch, WatchRequest as Asked};
    }

    pub mod way {
        pub use leveret_node::trace::TracePoll as Look;
        pub use leveret_trace::timeline::{
            NodeEvent as SeenAt, NodeEvents as Seen, QueueName, Timeline as Way,
        };
    }
}

pub(crate) mod management {
    pub use crate::status::certificates::{TlsFiles, certificate_ends, tls_files};
    pub use crate::status::report::{descriptors, listeners, own as own_report};
    pub use queries as everywhere;

    pub mod queries;
}
