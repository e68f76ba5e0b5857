//! Passes each frame to its handler, and answers requests.

use leveret_amqp_codec::ReplyCode;
use leveret_node::session::driver::ClientProtocol;
use leveret_node::session::{Ending, Fault, Lifecycle};
use leveret_stream_codec::{ClientFrame, Code, Key, Request, Response, ResponseBody, ServerFrame};

use super::Connection;
use super::subscribe::start_of;
use crate::error::{Error, Result, code_of};

pub(super) fn unexpected_frame() -> Error {
    Error::Fatal(
        Code::UNKNOWN_FRAME,
        "the command is not valid at this point".into(),
    )
}

impl Connection {
    pub(super) fn handle(&mut self, frame: ClientFrame<'_>) -> Result {
        let is_open = self.lifecycle == Lifecycle::Open;
        match frame {
            ClientFrame::Heartbeat => Ok(()),
            ClientFrame::Request {
                correlation,
                request,
            } => self.respond(correlation, request),
            ClientFrame::Tune {
                frame_max,
                heartbeat_s,
            } if !is_open => self.tune(frame_max, heartbeat_s),
            _ if !is_open => Err(unexpected_frame()),
            ClientFrame::Publish(publish) => self.publish_if_available(publish),
            ClientFrame::Credit {
                subscription,
                credit,
            } => self.add_credit(subscription, credit),
            ClientFrame::StoreOffset {
                reference,
                stream,
                offset,
            } => self.store_offset(stream, reference, offset),
            ClientFrame::ConsumerUpdateResponse {
                correlation, start, ..
            } => self.update_answered(correlation, start.map(start_of)),
            ClientFrame::Tune { .. } | ClientFrame::CloseResponse { .. } => Err(unexpected_frame()),
        }
    }

    /// Acts on the result of a frame that has ended.
    pub(super) fn conclude(&mut self, result: Result) {
        match result {
            Err(Error::Fatal(code, reason)) => self.refuse_frame(code, &reason),
            // The frame has no response that could carry the code.
            Err(error) => _ = self.report(&error),
            Ok(()) => {}
        }
    }

    /// Ends the connection because of a frame that its client has sent.
    pub(super) fn refuse_frame(&mut self, code: Code, reason: &str) {
        self.client.note_refusal(&Fault::precondition(reason));
        self.close_with(code, reason);
    }

    fn respond(&mut self, correlation: u32, request: Request<'_>) -> Result {
        self.flush();
        let (key, is_open) = (request.key(), self.lifecycle == Lifecycle::Open);
        let result = if is_open {
            self.serve(request)
        } else {
            self.serve_handshake(request)
        };
        let (code, body, error) = match result {
            Ok(body) => (Code::OK, body, None),
            Err(error @ (Error::Waits | Error::Fatal(Code::UNKNOWN_FRAME, _))) => {
                return Err(error);
            }
            Err(error) => (
                self.report(&error),
                ResponseBody::of_error(key),
                Some(error),
            ),
        };
        self.writer.send(&ServerFrame::Response(Response {
            key,
            correlation,
            code,
            body,
        }));
        match (key, error) {
            (_, Some(Error::Fatal(_, reason))) => self.end(&reason),
            (Key::CLOSE, None) => self.terminate(),
            (Key::SASL_AUTHENTICATE, None) if !is_open => self.propose_tune(),
            _ => {}
        }
        Ok(())
    }

    fn serve(&mut self, request: Request<'_>) -> Result<ResponseBody> {
        self.check_available(&request)?;
        match request {
            Request::DeclarePublisher {
                publisher,
                reference,
                stream,
            } => self.declare_publisher(publisher, reference, stream)?,
            Request::DeletePublisher { publisher } => self.delete_publisher(publisher)?,
            Request::Subscribe {
                subscription,
                stream,
                start,
                credit,
                properties,
            } => self.subscribe(subscription, stream, start_of(start), credit, &properties)?,
            Request::Unsubscribe { subscription } => self.unsubscribe(subscription)?,
            _ if self.frame.plan.is_some() => self.continue_plan()?,
            Request::Create { stream, arguments } => self.create(stream, &arguments)?,
            Request::Delete { stream } => self.delete(stream)?,
            Request::CreateSuperStream {
                name,
                partitions,
                binding_keys,
                arguments,
            } => self.create_super_stream(name, &partitions, &binding_keys, &arguments)?,
            Request::DeleteSuperStream { name } => self.delete_super_stream(name)?,
            Request::SaslAuthenticate { mechanism, data } => self.renew_login(mechanism, data)?,
            Request::Close { .. } => self.await_confirms_if(self.writer.awaits_confirms())?,
            Request::ExchangeCommandVersions { versions } => {
                return Ok(self.exchange_versions(&versions));
            }
            query => return self.look_up(query),
        }
        Ok(ResponseBody::Empty)
    }

    /// Counts and logs an error, and returns the code for the client.
    pub(super) fn report(&mut self, error: &Error) -> Code {
        let code = match error {
            Error::Waits => Code::INTERNAL_ERROR,
            Error::Routine(code) | Error::Fatal(code, _) => *code,
            Error::Refused(fault) => code_of(fault),
        };
        self.streams.count_error(code.0);
        // Clients find out with any command whether a stream exists. An outage has its own log line.
        if let Error::Refused(fault) = error
            && fault.code != ReplyCode::NotFound
            && !self.frame.is_given_up
        {
            self.client.note_refusal(fault);
            self.client
                .log(self.client.refused(Ending::Request, &fault.text));
        }
        code
    }
}
