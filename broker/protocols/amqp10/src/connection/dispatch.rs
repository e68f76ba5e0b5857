//! Passes each frame to its handler, and each error to the endpoint that it ends.

use leveret_amqp10_codec::Frame;
use leveret_amqp10_codec::descriptor::{
    ATTACH, BEGIN, CLOSE, DETACH, DISPOSITION, END, FLOW, OPEN, SASL_INIT, SASL_RESPONSE, TRANSFER,
};
use leveret_node::session::driver::Parsed;

use super::{Connection, Phase};
use crate::error::{Error, FRAMING_ERROR, ILLEGAL_STATE, Result, Scope};

fn unexpected(code: u64) -> Error {
    Error::connection(ILLEGAL_STATE, format!("unexpected performative {code:#x}"))
}

impl Connection {
    /// Handles a protocol header or frame.
    #[inline]
    pub(super) fn next_frame(&mut self, input: &[u8]) -> Parsed {
        if matches!(self.phase, Phase::SaslHeader | Phase::AmqpHeader) {
            return self.protocol_header(input);
        }
        let frame = match Frame::parse(input, self.frame_max) {
            Ok(Some(frame)) => frame,
            Ok(None) => return Parsed::Incomplete,
            Err(malformed) => {
                let error = Error::connection(FRAMING_ERROR, malformed.0);
                error.note(&self.client);
                self.close(&error);
                // The client's close cannot be found in the further input.
                self.phase = Phase::Closed;
                return Parsed::Consumed(input.len());
            }
        };
        let Some(code) = frame.code else {
            return Parsed::Consumed(frame.size);
        };
        if self.intake.are_held_due && !self.publish_held() {
            return Parsed::Deferred;
        }
        if code == TRANSFER && !self.is_suspended && !self.admit_transfer(&frame) {
            return Parsed::Blocked;
        }
        if matches!(code, END | CLOSE) && self.intake.has_held {
            if !self.publish_held() {
                return Parsed::Deferred;
            }
            if self.would_drop_settled((code == END).then_some(frame.channel)) {
                return Parsed::Blocked;
            }
        }
        self.client.begin_request();
        let handled = self.handle(code, &frame);
        self.is_suspended = handled
            .as_ref()
            .is_err_and(|error| error.scope == Scope::Wait);
        if self.is_suspended {
            return Parsed::Deferred;
        }
        self.client.end_request();
        self.steps = None;
        if let (Err(error), Phase::Running) = (&handled, self.phase) {
            error.note(&self.client);
        }
        match handled {
            Ok(()) => {}
            Err(error) if error.scope == Scope::Session => self.end_session(frame.channel, &error),
            // The handlers of a link's frames deal with that link's errors.
            Err(error) => self.close(&error),
        }
        Parsed::Consumed(frame.size)
    }

    #[inline]
    fn handle(&mut self, code: u64, frame: &Frame<'_>) -> Result {
        let (channel, fields) = (frame.channel, frame.performative);
        // The frequent frames have no nested value that the broker descends into or sends back.
        if !matches!(code, TRANSFER | DISPOSITION | FLOW) {
            fields.check()?;
            self.flush();
        }
        match (self.phase, code) {
            (Phase::Running | Phase::Finishing, CLOSE) => self.close_for_client(),
            (Phase::Running, BEGIN) => self.begin(channel, fields),
            (Phase::Running, END) => self.end(channel),
            (Phase::Running, _) if self.wire.session(channel)?.0.is_ended => Ok(()),
            (Phase::Running, TRANSFER) => self.transfer(frame),
            (Phase::Running, DISPOSITION) => self.disposition(channel, fields),
            (Phase::Running, FLOW) => self.update_flow(channel, fields),
            (Phase::Running, ATTACH) => self.attach(channel, fields),
            (Phase::Running, DETACH) => self.detach(channel, fields),
            (Phase::SaslInit, SASL_INIT) => {
                let [mechanism, response] = fields.fields()?;
                self.log_in(mechanism.text().unwrap_or_default(), response.bytes())
            }
            (Phase::SaslResponse, SASL_RESPONSE) => {
                let [response] = fields.fields()?;
                self.log_in("PLAIN", Some(response.bytes().unwrap_or_default()))
            }
            (Phase::Open, OPEN) => self.open(fields),
            (Phase::Closing, CLOSE) => {
                self.phase = Phase::Closed;
                Ok(())
            }
            (Phase::Closing, _) => Ok(()),
            _ => Err(unexpected(code)),
        }
    }
}
