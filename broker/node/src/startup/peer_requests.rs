//! Answers the requests of peers that concern the upper parts of a node.

use bytes::Bytes;
use leveret_queue::Message;

use crate::panic_scope::read_only;
use crate::rpc::{RequestHandler, RequestKind};
use crate::{Node, Taken};

impl RequestHandler for Node {
    fn take_reply(&self, token: &str, message: Message) -> Taken {
        self.sessions.reply_routes.take_reply(token, message)
    }

    fn answer(&self, from: u64, kind: RequestKind, body: &Bytes) -> Option<Vec<u8>> {
        match kind {
            RequestKind::Reply => {
                let token = std::str::from_utf8(body).ok();
                let present = token.is_some_and(|t| self.sessions.reply_routes.find(t).is_some());
                Some(vec![u8::from(present)])
            }
            RequestKind::Alone => {
                let is_forced = self.cluster()?.membership().answer_forced_standalone(from);
                Some(vec![u8::from(is_forced)])
            }
            RequestKind::Verb | RequestKind::Report => {
                read_only(|| self.admin_handler.get()?.handle(self, kind, body))
            }
            RequestKind::Command => self.admin_handler.get()?.handle(self, kind, body),
            RequestKind::Views => Some(read_only(|| self.queue_reports().answer_views(body))),
            RequestKind::View => read_only(|| self.queue_reports().encode_view(body)),
            _ => None,
        }
    }
}
