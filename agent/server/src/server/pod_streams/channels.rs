//! The channels of `exec` and `attach`: standard streams, terminal size and exit status, independent of the
//! framing.

use std::collections::BTreeMap;

use agent_cluster::mesh::wire::ExecFrame;
use api::errors::ApiError;
use bytes::Bytes;
use serde::Deserialize;
use serde_json::json;

use super::multiplex::Event;

/// By its number in `channel.k8s.io`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Channel {
    Stdin,
    Stdout,
    Stderr,
    Error,
    Resize,
}

impl Channel {
    /// By the `streamtype` of a SPDY stream.
    fn from_stream_type(name: &str) -> Option<Channel> {
        match name {
            "stdin" => Some(Channel::Stdin),
            "stdout" => Some(Channel::Stdout),
            "stderr" => Some(Channel::Stderr),
            "error" => Some(Channel::Error),
            "resize" => Some(Channel::Resize),
            _ => None,
        }
    }
}

/// A terminal's size as clients send it.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct TerminalSize {
    width: u16,
    height: u16,
}

/// The streams of one session.
#[derive(Debug, Clone)]
pub(super) struct Channels {
    streams: BTreeMap<u32, Channel>,
    /// The streams that the client has yet to open.
    awaited: Vec<Channel>,
    /// The exit is reported as a `Status` document. Before version 4 of the protocol, it is an error's text.
    exit_as_status: bool,
}

impl Channels {
    /// Streams that exist from the start, identified by their channel numbers.
    pub fn numbered(channels: Vec<Channel>, exit_as_status: bool) -> Channels {
        let streams = channels.into_iter().map(|channel| (channel as u32, channel)).collect();
        Channels { streams, awaited: Vec::new(), exit_as_status }
    }

    /// Streams that the client is to open.
    pub fn awaited(channels: Vec<Channel>, exit_as_status: bool) -> Channels {
        Channels { streams: BTreeMap::new(), awaited: channels, exit_as_status }
    }

    /// Whether the client has opened all streams that it requested.
    pub fn is_complete(&self) -> bool {
        self.awaited.is_empty()
    }

    pub fn streams(&self) -> impl Iterator<Item = u32> {
        self.streams.keys().copied()
    }

    /// The first stream that the client reads.
    pub fn first_output(&self) -> Option<u32> {
        self.streams.iter().find(|(_, channel)| **channel != Channel::Stdin).map(|(stream, _)| *stream)
    }

    /// Converts a client's event to input for the process.
    pub fn input_for(&mut self, event: Event) -> Option<ExecFrame> {
        match event {
            Event::Opened { stream, headers } => {
                let channel = Channel::from_stream_type(headers.get("streamtype")?)?;
                self.awaited.retain(|awaited| *awaited != channel);
                self.streams.insert(stream, channel);
                None
            }
            Event::Data { stream, bytes } => match self.streams.get(&stream)? {
                Channel::Stdin => Some(ExecFrame::Stdin(bytes.into())),
                Channel::Resize => {
                    let TerminalSize { width, height } = serde_json::from_slice(&bytes).ok()?;
                    Some(ExecFrame::Resize { width, height })
                }
                _ => None,
            },
            Event::Ended(stream) | Event::Reset(stream) => {
                (self.streams.get(&stream) == Some(&Channel::Stdin)).then_some(ExecFrame::StdinEnd)
            }
            Event::Reply(_) => None,
        }
    }

    /// Converts the process's output to data on a stream, if the client requested that stream.
    pub fn output_for(&self, frame: ExecFrame) -> Option<(u32, Bytes)> {
        let (channel, bytes) = match frame {
            ExecFrame::Stdout(bytes) => (Channel::Stdout, bytes),
            ExecFrame::Stderr(bytes) => (Channel::Stderr, bytes),
            ExecFrame::Exit(code) => (Channel::Error, self.exit_message(code)),
            ExecFrame::Failed(why) => (Channel::Error, self.failure_message(why)),
            ExecFrame::Stdin(_) | ExecFrame::StdinEnd | ExecFrame::Resize { .. } | ExecFrame::Stat(_) => {
                return None;
            }
        };

        let (stream, _) = self.streams.iter().find(|(_, open_channel)| **open_channel == channel)?;
        Some((*stream, bytes.into()))
    }

    fn exit_message(&self, code: i32) -> Vec<u8> {
        let message = format!("command terminated with exit code {code}");
        let document = match code {
            0 => json!({"metadata": {}, "status": "Success"}),
            _ => json!({
                "metadata": {}, "status": "Failure", "message": message, "reason": "NonZeroExitCode",
                "details": {"causes": [{"reason": "ExitCode", "message": code.to_string()}]},
            }),
        };

        match (self.exit_as_status, code) {
            (true, _) => document.to_string().into(),
            (false, 0) => Vec::new(),
            (false, _) => message.into(),
        }
    }

    fn failure_message(&self, why: String) -> Vec<u8> {
        let error = ApiError::Internal(why);
        if self.exit_as_status { error.to_status().to_string().into() } else { error.to_string().into() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL_CHANNELS: [Channel; 5] =
        [Channel::Stdin, Channel::Stdout, Channel::Stderr, Channel::Error, Channel::Resize];

    fn data(stream: u32, bytes: &'static str) -> Event {
        Event::Data { stream, bytes: bytes.into() }
    }

    #[test]
    fn a_client_sends_input_its_end_and_the_terminals_size() {
        let mut channels = Channels::numbered(ALL_CHANNELS.into(), true);
        assert_eq!(channels.input_for(data(0, "in")), Some(ExecFrame::Stdin(b"in".into())));

        let resize = data(4, "{\"Width\":80,\"Height\":24}\n");
        assert_eq!(channels.input_for(resize), Some(ExecFrame::Resize { width: 80, height: 24 }));
        assert_eq!(channels.input_for(Event::Ended(0)), Some(ExecFrame::StdinEnd));

        for event in [data(4, "{\"Width\":-1}"), data(1, "x"), data(9, "x"), Event::Ended(4)] {
            assert_eq!(channels.input_for(event), None);
        }
    }

    #[test]
    fn exit_is_a_status_from_version_four_on() {
        let final_message = |exit_as_status, frame| {
            let (stream, bytes) =
                Channels::numbered(ALL_CHANNELS.into(), exit_as_status).output_for(frame).unwrap();
            assert_eq!(stream, 3);
            String::from_utf8(bytes.into()).unwrap()
        };
        assert_eq!(final_message(true, ExecFrame::Exit(0)), r#"{"metadata":{},"status":"Success"}"#);

        let failure: serde_json::Value =
            serde_json::from_str(&final_message(true, ExecFrame::Exit(3))).unwrap();
        assert_eq!(failure["reason"], "NonZeroExitCode");
        assert_eq!(failure["details"]["causes"], json!([{"reason": "ExitCode", "message": "3"}]));

        let internal_error: serde_json::Value =
            serde_json::from_str(&final_message(true, ExecFrame::Failed("gone".into()))).unwrap();
        assert!(
            internal_error["status"] == "Failure"
                && internal_error["message"].as_str().unwrap().contains("gone")
        );
        assert_eq!(final_message(false, ExecFrame::Exit(0)), "");
        assert!(final_message(false, ExecFrame::Exit(3)).ends_with("exit code 3"));
    }

    #[test]
    fn streams_are_known_by_the_type_that_the_client_names() {
        let mut channels = Channels::awaited(vec![Channel::Error, Channel::Stdin], true);
        for (stream, kind) in [(1, "error"), (3, "other"), (5, "stdin")] {
            assert!(!channels.is_complete());
            let headers = [("streamtype".to_string(), kind.to_string())].into();
            assert_eq!(channels.input_for(Event::Opened { stream, headers }), None);
        }

        assert!(channels.is_complete());
        assert_eq!(channels.input_for(data(5, "in")), Some(ExecFrame::Stdin(b"in".into())));
        assert_eq!(channels.output_for(ExecFrame::Exit(0)).unwrap().0, 1);
    }

    #[test]
    fn output_that_the_client_did_not_request_is_dropped() {
        let channels = Channels::numbered(vec![Channel::Stdout, Channel::Error], true);
        assert_eq!(channels.output_for(ExecFrame::Stderr(b"x".into())), None);
        assert_eq!(channels.output_for(ExecFrame::Stdout(b"x".into())), Some((1, "x".into())));
    }
}
