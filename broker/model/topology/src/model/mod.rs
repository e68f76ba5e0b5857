//! The plain data types of the metadata. `ops` changes them, and `routing` derives its tables from
//! them.

mod arguments;
mod binding;
mod exchange;
mod name;
mod node;
mod plugin;
mod queue;
mod settings;

pub use arguments::Arguments;
pub use binding::{Author, Binding, BindingId, Destination};
pub use exchange::{ExchangeInfo, ExchangeType};
pub use name::{Key, Name, OwnerId, Resource, ResourceKind, strip_cr_lf};
pub use node::{ForgottenNode, Formed, NodeInfo, NodeState};
pub use plugin::ExchangePlugin;
pub(crate) use plugin::PluginRecord;
pub(crate) use queue::Marks;
pub use queue::{QueueInfo, QueueType, is_lasting};
pub use settings::{DeadLetterStrategy, EffectiveQueueSettings, HaMode, Overflow};
