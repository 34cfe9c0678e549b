//! Reads a body into memory, or streams it through a pipe to or from the thread of an operation.

use crate::answer::{ApiError, Body, Response, with_content_type};
use crate::tasks::Task;
use admin_cluster::error::doing;
use bytes::{Bytes, BytesMut};
use futures_util::future::{Either, select};
use hyper::StatusCode;
use hyper::body::{Body as _, Incoming};
use hyper::header::{CONTENT_DISPOSITION, CONTENT_SECURITY_POLICY, HeaderValue};
use std::fs::File;
use std::future::poll_fn;
use std::io;
use std::os::fd::OwnedFd;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::time::Duration;
use support_http::ConnectionState;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::unix::pipe::{Receiver, Sender};
use tokio::sync::mpsc;
use tokio::task::spawn_local;
use tokio::time::timeout;

/// The longest body of JSON.
const JSON_BYTES_MAX: usize = 1 << 20;
/// How long a whole body of JSON may take to arrive, and each chunk of a streamed one.
const RECEIVE_TIME: Duration = Duration::from_secs(30);
/// The capacity of a pipe, and so the most that one read returns.
const CHUNK_BYTES: usize = 64 << 10;
/// How many chunks of a download may wait for the client.
const QUEUED_CHUNKS_MAX: usize = 4;

pub(crate) struct RequestBody {
    body: Incoming,
    link: Rc<ConnectionState>,
}

fn stalled() -> ApiError {
    ApiError::invalid("the request's body has stopped coming").status(StatusCode::REQUEST_TIMEOUT)
}

impl RequestBody {
    pub fn new(body: Incoming, link: Rc<ConnectionState>) -> Self {
        link.has_unread.set(!body.is_end_stream());
        Self { body, link }
    }

    pub fn is_empty(&self) -> bool {
        self.body.is_end_stream()
    }

    /// The length, unless the body comes in chunks.
    pub fn length(&self) -> Option<u64> {
        self.body.size_hint().exact()
    }

    async fn next(&mut self) -> Result<Option<Bytes>, ApiError> {
        let arrival = poll_fn(|cx| Pin::new(&mut self.body).poll_frame(cx));
        let frame = timeout(RECEIVE_TIME, arrival).await.map_err(|_| stalled())?;

        match frame {
            // A frame without data holds trailers, which mean nothing here.
            Some(Ok(frame)) => Ok(Some(frame.into_data().unwrap_or_default())),
            None if self.body.size_hint().lower() == 0 => {
                self.link.has_unread.set(false);
                Ok(None)
            }
            _ => Err(ApiError::invalid("the request's body was cut off")),
        }
    }

    pub async fn read_to_end(mut self) -> Result<Vec<u8>, ApiError> {
        timeout(RECEIVE_TIME, self.read_bounded()).await.map_err(|_| stalled())?
    }

    async fn read_bounded(&mut self) -> Result<Vec<u8>, ApiError> {
        let mut bytes = Vec::new();
        loop {
            // A body that is announced as too long is refused before it is read.
            let known_length = self.body.size_hint().lower().saturating_add(bytes.len() as u64);
            if known_length > JSON_BYTES_MAX as u64 {
                return Err(ApiError::invalid(format!(
                    "a request's body has at most {JSON_BYTES_MAX} bytes"
                ))
                .status(StatusCode::PAYLOAD_TOO_LARGE));
            }

            let Some(chunk) = self.next().await? else { return Ok(bytes) };
            bytes.extend_from_slice(&chunk);
        }
    }

    async fn copy_to(&mut self, pipe: &mut Sender) -> Result<(), ApiError> {
        while let Some(chunk) = self.next().await? {
            // If the task has stopped reading, its own result says why.
            if pipe.write_all(&chunk).await.is_err() {
                break;
            }
        }
        Ok(())
    }

    /// Gives the whole body to a task, or else cancels the task.
    pub async fn stream_to_task(mut self, mut pipe: Sender, task: Rc<Task>) -> Result<(), ApiError> {
        let transfer = async move {
            let result = match select(pin!(self.copy_to(&mut pipe)), pin!(task.wait())).await {
                Either::Left((result, _)) => result,
                Either::Right(_) => Ok(()),
            };

            // The pipe has to stay open until the task has ended, which would otherwise take a partial upload for a whole one.
            if result.is_err() {
                task.cancel();
                task.wait().await;
            }
            drop(pipe);
            result
        };

        // The transfer is spawned so that it continues, and cancels the task, when the connection ends.
        spawn_local(transfer).await.map_err(|_| ApiError::internal())?
    }
}

/// The ends of a new pipe, to read and to write.
fn pipe() -> Result<(OwnedFd, OwnedFd), ApiError> {
    let (reader, writer) = io::pipe().map_err(doing("make a pipe"))?;
    Ok((reader.into(), writer.into()))
}

/// A pipe to a task, and the task's end of it.
pub(crate) fn pipe_to_task() -> Result<(Sender, File), ApiError> {
    let (reader, writer) = pipe()?;
    let sender = Sender::from_owned_fd(writer).map_err(doing("use a pipe"))?;
    Ok((sender, reader.into()))
}

/// A pipe from a task, and the task's end of it.
pub(crate) fn pipe_from_task() -> Result<(Receiver, File), ApiError> {
    let (reader, writer) = pipe()?;
    let receiver = Receiver::from_owned_fd(reader).map_err(doing("use a pipe"))?;
    Ok((receiver, writer.into()))
}

async fn read_chunk(pipe: &mut Receiver, task: &Task) -> Result<Option<Bytes>, ApiError> {
    let mut chunk = BytesMut::with_capacity(CHUNK_BYTES);
    let length = pipe.read_buf(&mut chunk).await.map_err(doing("read from a pipe"))?;
    if length > 0 {
        return Ok(Some(chunk.freeze()));
    }

    // The end of the pipe is the end of the data only if the task has succeeded.
    match &*task.wait().await {
        Ok(_) => Ok(None),
        Err(error) => Err(error.clone()),
    }
}

/// Responds with what a task writes, unless it fails before its first byte. A client that leaves breaks the pipe.
pub(crate) async fn stream_output(mut pipe: Receiver, task: Rc<Task>) -> Result<Response, ApiError> {
    let mut next = read_chunk(&mut pipe, &task).await?;

    let (sender, body) = mpsc::channel(QUEUED_CHUNKS_MAX);
    spawn_local(async move {
        while let Some(chunk) = next {
            if sender.send(Ok(chunk)).await.is_err() {
                return;
            }

            next = match read_chunk(&mut pipe, &task).await {
                Ok(chunk) => chunk,
                Err(refusal) => {
                    // The error aborts the connection, unless the client has left already.
                    let _ = sender.send(Err(io::Error::other(refusal.error.message))).await;
                    return;
                }
            };
        }
    });

    // The data may be anybody's HTML. It must never run in the page's origin, where the session is kept.
    let mut response = with_content_type("application/octet-stream", Body::Streaming(body));
    response.headers_mut().insert(CONTENT_DISPOSITION, HeaderValue::from_static("attachment"));
    response
        .headers_mut()
        .insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox allow-downloads"));
    Ok(response)
}
