//! Bodies: one that is read whole, one that flows into an operation, and one that flows out of it. The last two go through a pipe.

use crate::answer::{Answer, Body, Refusal, with_type};
use crate::tasks::Task;
use admin::error::doing;
use bytes::{Bytes, BytesMut};
use futures_util::future::{Either, select};
use hyper::StatusCode;
use hyper::body::{Body as _, Incoming};
use std::fs::File;
use std::future::poll_fn;
use std::io;
use std::os::fd::OwnedFd;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::time::Duration;
use support_http::Link;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::unix::pipe::{Receiver, Sender};
use tokio::sync::mpsc;
use tokio::task::spawn_local;
use tokio::time::timeout;

/// The longest body of JSON.
const JSON_BYTES_MAX: usize = 1 << 20;
/// How long all of it may take, and each part of other data.
const RECEIVE_TIME: Duration = Duration::from_secs(30);
/// What a pipe holds.
const PART_BYTES: usize = 64 << 10;

/// The body of a request.
pub(crate) struct Inflow {
    body: Incoming,
    link: Rc<Link>,
}

fn stalled() -> Refusal {
    Refusal::invalid("the request's body has stopped coming").status(StatusCode::REQUEST_TIMEOUT)
}

impl Inflow {
    pub fn new(body: Incoming, link: Rc<Link>) -> Self {
        link.has_unread.set(!body.is_end_stream());
        Self { body, link }
    }

    pub fn is_empty(&self) -> bool {
        self.body.is_end_stream()
    }

    async fn next(&mut self) -> Result<Option<Bytes>, Refusal> {
        let frame = timeout(RECEIVE_TIME, poll_fn(|cx| Pin::new(&mut self.body).poll_frame(cx)))
            .await
            .map_err(|_| stalled())?;
        match frame {
            Some(Ok(frame)) => Ok(Some(frame.into_data().unwrap_or_default())),
            None if self.body.size_hint().lower() == 0 => {
                self.link.has_unread.set(false);
                Ok(None)
            }
            _ => Err(Refusal::invalid("the request's body was cut off")),
        }
    }

    pub async fn whole(mut self) -> Result<Vec<u8>, Refusal> {
        let read = async {
            let mut all = Vec::new();
            while self.body.size_hint().lower().saturating_add(all.len() as u64) <= JSON_BYTES_MAX as u64 {
                let Some(part) = self.next().await? else { return Ok(all) };
                all.extend_from_slice(&part);
            }
            Err(Refusal::invalid(format!("a request's body has at most {JSON_BYTES_MAX} bytes"))
                .status(StatusCode::PAYLOAD_TOO_LARGE))
        };
        timeout(RECEIVE_TIME, read).await.map_err(|_| stalled())?
    }

    /// Gives all of it to a task, or else cancels that. It goes on when the connection ends.
    pub async fn feed(mut self, mut pipe: Sender, task: Rc<Task>) -> Result<(), Refusal> {
        let feeding = async move {
            let copy = async {
                while let Some(part) = self.next().await? {
                    // A task that reads no more says why.
                    if pipe.write_all(&part).await.is_err() {
                        break;
                    }
                }
                Ok::<(), Refusal>(())
            };
            let fed = match select(pin!(copy), pin!(task.ended())).await {
                Either::Left((fed, _)) => fed,
                Either::Right(_) => Ok(()),
            };
            // The pipe stays open meanwhile: its end would be taken for that of the data.
            if fed.is_err() {
                task.cancel();
                task.ended().await;
            }
            fed
        };
        spawn_local(feeding).await.unwrap_or_else(|_| Err(Refusal::broken()))
    }
}

/// The ends of a new pipe, to read and to write.
fn pipe() -> Result<(OwnedFd, OwnedFd), Refusal> {
    let (reader, writer) = io::pipe().map_err(doing("make a pipe"))?;
    Ok((reader.into(), writer.into()))
}

/// A pipe to a task, and the task's end of it.
pub(crate) fn pipe_in() -> Result<(Sender, File), Refusal> {
    let (reader, writer) = pipe()?;
    Ok((Sender::from_owned_fd(writer).map_err(doing("use a pipe"))?, reader.into()))
}

/// A pipe from a task, and the task's end of it.
pub(crate) fn pipe_out() -> Result<(Receiver, File), Refusal> {
    let (reader, writer) = pipe()?;
    Ok((Receiver::from_owned_fd(reader).map_err(doing("use a pipe"))?, writer.into()))
}

async fn next_part(pipe: &mut Receiver, task: &Task) -> Result<Option<Bytes>, Refusal> {
    let mut part = BytesMut::with_capacity(PART_BYTES);
    if pipe.read_buf(&mut part).await.map_err(doing("read from a pipe"))? > 0 {
        return Ok(Some(part.freeze()));
    }
    (*task.ended().await).as_ref().map(|_| None).map_err(Refusal::clone)
}

/// The answer with what a task writes, unless that fails before its first byte. A client that leaves breaks the pipe.
pub(crate) async fn outflow(mut pipe: Receiver, task: Rc<Task>) -> Result<Answer, Refusal> {
    let (mut next, (parts, body)) = (Ok(next_part(&mut pipe, &task).await?), mpsc::channel(4));
    spawn_local(async move {
        while let Some(part) = next.map_err(|why: Refusal| io::Error::other(why.error.message)).transpose() {
            let is_last = part.is_err();
            if parts.send(part).await.is_err() || is_last {
                break;
            }
            next = next_part(&mut pipe, &task).await;
        }
    });
    Ok(with_type("application/octet-stream", Body::Flowing(body)))
}
