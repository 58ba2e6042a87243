//! Carries watches, logs and terminals over WebSockets, because browsers allow only six HTTP/1 connections to a host.
//!
//! Binary messages are the stream's bytes. The server's text messages are `{"open": true}` and, last, one of
//! `{"exit": CODE}` and `{"code": STATUS, "message": TEXT}`. A terminal's client sends `{"width": W, "height": H}`.

use base64::prelude::{BASE64_STANDARD, Engine};
use futures_util::stream::{SplitSink, SplitStream};
use futures_util::{SinkExt, StreamExt};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::header::{
    ACCEPT, CONNECTION, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL, UPGRADE,
};
use hyper::upgrade::Upgraded;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use portable::frames::{ExecFrame, read_frame, write_frame};
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::{Message, Role};

use super::routes::{self, Transport};
use crate::client::{self, Body, Client, ClientError, full_body, spawn};

/// RFC 6455, section 1.3.
const KEY_SUFFIX: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
/// A long paste is split into frames of this size.
const MAX_INPUT_FRAME_BYTES: usize = 16 << 10;

type Socket = WebSocketStream<TokioIo<Upgraded>>;
type Output = SplitSink<Socket, Message>;
type Input = SplitStream<Socket>;

#[derive(Deserialize)]
struct Size {
    width: u16,
    height: u16,
}

/// The status that the page gets for an error. 401 is reserved for the console's own session.
pub fn status_of(error: &ClientError) -> StatusCode {
    let status = error.code().filter(|code| *code != 401).and_then(|code| StatusCode::from_u16(code).ok());
    status.unwrap_or(StatusCode::BAD_GATEWAY)
}

/// Completes the handshake before it contacts the API: a browser hides the reason of a failed handshake.
pub fn accept(
    client: Client,
    transport: Transport,
    target: String,
    request: Request<Incoming>,
) -> Option<Response<Body>> {
    let key = [request.headers().get(SEC_WEBSOCKET_KEY)?.as_bytes(), KEY_SUFFIX].concat();
    spawn(async move {
        let Ok(upgraded) = hyper::upgrade::on(request).await else { return };
        let socket = WebSocketStream::from_raw_socket(TokioIo::new(upgraded), Role::Server, None).await;
        let (mut output, mut input) = socket.split();
        let result = match transport {
            Transport::Terminal => relay_terminal(&client, &target, &mut output, &mut input).await,
            _ => tokio::select! {
                result = relay_body(&client, &target, &mut output) => result,
                () = async { while let Some(Ok(_)) = input.next().await {} } => return,
            },
        };

        let final_message = match result {
            Ok(code) => json!({"exit": code}),
            Err(error) => json!({"code": status_of(&error).as_u16(), "message": error.to_string()}),
        };
        let _ = send_json(&mut output, final_message).await;
        let _ = output.close().await;
    });

    let response = Response::builder().status(StatusCode::SWITCHING_PROTOCOLS);
    let response = response.header(CONNECTION, "upgrade").header(UPGRADE, "websocket");
    let accept_key = BASE64_STANDARD.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, &key));

    response
        .header(SEC_WEBSOCKET_PROTOCOL, "skein")
        .header(SEC_WEBSOCKET_ACCEPT, accept_key)
        .body(full_body(""))
        .ok()
}

async fn relay_body(client: &Client, target: &str, output: &mut Output) -> Result<i32, ClientError> {
    let request = client::request_builder(Method::GET, target).header(ACCEPT, routes::accept(target));
    let request = request.body(full_body("")).map_err(connection_error)?;
    let mut body = client.send(request).await?.into_body();
    send_json(output, json!({"open": true})).await?;

    while let Some(frame) = body.frame().await {
        if let Ok(bytes) = frame.map_err(connection_error)?.into_data() {
            output.send(Message::Binary(bytes)).await.map_err(connection_error)?;
        }
    }

    Ok(0)
}

async fn relay_terminal(
    client: &Client,
    target: &str,
    output: &mut Output,
    input: &mut Input,
) -> Result<i32, ClientError> {
    let (mut reader, mut writer) = tokio::io::split(client.upgrade(target, "skein-exec").await?);
    send_json(output, json!({"open": true})).await?;

    let to_process = async {
        while let Some(Ok(message)) = input.next().await {
            for frame in frames(&message) {
                // After the process has exited, its output is still to be read.
                let _ = write_frame(&mut writer, &frame).await;
            }
        }
    };

    let to_browser = async {
        loop {
            match read_frame(&mut reader).await {
                Some(ExecFrame::Stdout(bytes) | ExecFrame::Stderr(bytes)) => {
                    output.send(Message::binary(bytes)).await.map_err(connection_error)?;
                }
                Some(ExecFrame::Exit(code)) => return Ok(code),
                Some(ExecFrame::Failed(reason)) => {
                    return Err(ClientError::Api { code: 500, message: reason, reason: None, object: None });
                }
                Some(
                    ExecFrame::Stdin(_) | ExecFrame::StdinEnd | ExecFrame::Resize { .. } | ExecFrame::Stat(_),
                ) => {}
                None => {
                    return Err(connection_error(
                        "the agent or the container's node stopped or is unreachable",
                    ));
                }
            }
        }
    };

    tokio::select! {
        result = to_browser => result,
        () = to_process => Ok(0),
    }
}

fn frames(message: &Message) -> Vec<ExecFrame> {
    match message {
        Message::Binary(bytes) => {
            bytes.chunks(MAX_INPUT_FRAME_BYTES).map(|chunk| ExecFrame::Stdin(chunk.into())).collect()
        }
        Message::Text(text) => {
            let size = serde_json::from_str(text).ok();
            size.map(|Size { width, height }| ExecFrame::Resize { width, height }).into_iter().collect()
        }
        _ => Vec::new(),
    }
}

async fn send_json(output: &mut Output, message: Value) -> Result<(), ClientError> {
    output.send(Message::text(message.to_string())).await.map_err(connection_error)
}

fn connection_error(error: impl ToString) -> ClientError {
    ClientError::Broken(error.to_string())
}
