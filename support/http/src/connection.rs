//! One connection, from its handshake to its end. Nothing here knows S3: the API of `drystone serve` runs on it, too.

use crate::bounds::{BUFFER_BYTES, LINGER_TIME, RECEIVE_TIME, SEND_TIME};
use crate::tls::Tls;
use futures_util::future::{Either, select};
use hyper::body::{Body, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use std::cell::Cell;
use std::convert::Infallible;
use std::io::{self, IoSlice};
use std::net::IpAddr;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Sleep, sleep, timeout};

const CONTINUE: &[u8] = b"HTTP/1.1 100 Continue\r\n\r\n";
/// The first byte of a TLS handshake.
const HANDSHAKE: u8 = 0x16;

/// Why the requests of a connection are to be refused. It ends after the first.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RejectReason {
    /// It is one too many.
    Surplus,
    /// The port speaks TLS, and the client does not.
    NotTls,
}

/// What answers the requests of connections.
pub trait Site {
    /// That of its answers.
    type Body: Body<Error: std::error::Error + Send + Sync> + 'static;

    /// Its certificate, if it speaks TLS.
    fn tls(&self) -> Option<&Tls>;

    /// Answers one request.
    fn respond(
        self: Rc<Self>,
        request: hyper::Request<Incoming>,
        link: Rc<Link>,
    ) -> impl Future<Output = hyper::Response<Self::Body>>;
}

/// What a connection's requests and its socket share.
pub struct Link {
    /// The client's address.
    pub peer: IpAddr,
    /// The one that it has connected to.
    pub local: IpAddr,
    /// See there.
    pub refusal: Option<RejectReason>,
    /// The client may still be sending.
    pub has_unread: Cell<bool>,
    /// To be sent before the next answer.
    owed: Cell<&'static [u8]>,
    /// An answer has not all been taken.
    is_stalled: Cell<bool>,
}

/// Answers until the connection ends. When `closing` resolves it finishes the request in flight and closes.
pub async fn serve_connection(
    stream: TcpStream,
    site: Rc<impl Site>,
    is_surplus: bool,
    closing: impl Future<Output = ()>,
) {
    let (Ok(peer), Ok(local), Ok(())) = (stream.peer_addr(), stream.local_addr(), stream.set_nodelay(true))
    else {
        return;
    };
    let link = |refusal| Link {
        peer: peer.ip().to_canonical(),
        local: local.ip().to_canonical(),
        refusal,
        has_unread: Cell::new(false),
        owed: Cell::new(&[]),
        is_stalled: Cell::new(false),
    };
    let refusal = is_surplus.then_some(RejectReason::Surplus);
    let mut closing = pin!(closing);
    let Some(tls) = site.tls().cloned() else {
        return converse(stream, site, link(refusal), closing).await;
    };
    let handshake = pin!(timeout(if is_surplus { LINGER_TIME } else { RECEIVE_TIME }, async {
        let mut first = [0];
        stream.peek(&mut first).await?;
        io::Result::Ok(if first == [HANDSHAKE] {
            Ok(tls.acceptor().accept(stream).await?)
        } else {
            Err(stream)
        })
    }));
    let Either::Left((Ok(Ok(stream)), _)) = select(handshake, &mut closing).await else { return };
    match stream {
        Ok(secure) => converse(secure, site, link(refusal), closing).await,
        Err(plain) => converse(plain, site, link(Some(RejectReason::NotTls)), closing).await,
    }
}

async fn converse<S>(stream: S, site: Rc<impl Site>, link: Link, closing: impl Future<Output = ()> + Unpin)
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let link = Rc::new(link);
    let mut socket = Socket { stream, link: link.clone(), stall: None };
    let service = service_fn(|request: hyper::Request<Incoming>| {
        // hyper sends none for an empty body. Clients that wait for it then misread the next answer.
        let expects =
            |value: &hyper::header::HeaderValue| value.as_bytes().eq_ignore_ascii_case(b"100-continue");
        let is_owed = request.body().is_end_stream() && request.headers().get("expect").is_some_and(expects);
        if is_owed && !link.is_stalled.get() {
            link.owed.set(CONTINUE);
        }
        let (site, link) = (site.clone(), link.clone());
        async move { Ok::<_, Infallible>(site.respond(request, link).await) }
    });
    let ended = {
        let mut builder = http1::Builder::new();
        builder
            .timer(TokioTimer::new())
            .max_buf_size(BUFFER_BYTES)
            .half_close(true)
            .keep_alive(link.refusal.is_none());
        builder.header_read_timeout(if link.refusal.is_some() { LINGER_TIME } else { RECEIVE_TIME });
        let mut connection = pin!(builder.serve_connection(TokioIo::new(&mut socket), service));
        match select(&mut connection, closing).await {
            Either::Left((ended, _)) => ended,
            Either::Right(_) => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        }
    };
    // To close while data arrives resets the connection, and the client loses the answer.
    if ended.map_or_else(|error| error.is_parse(), |()| link.has_unread.get()) {
        let drain = async {
            socket.stream.shutdown().await?;
            tokio::io::copy(&mut socket.stream, &mut tokio::io::sink()).await
        };
        let _ = timeout(LINGER_TIME, drain).await;
    }
}

/// A stream that gives up on a client that does not read.
struct Socket<S> {
    stream: S,
    link: Rc<Link>,
    stall: Option<Pin<Box<Sleep>>>,
}

impl<S: AsyncWrite + Unpin> Socket<S> {
    fn send<T>(
        &mut self,
        cx: &mut Context<'_>,
        act: impl FnOnce(Pin<&mut S>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let attempt = || {
            while let owed @ [_, ..] = self.link.owed.get() {
                let sent = ready!(Pin::new(&mut self.stream).poll_write(cx, owed))?;
                self.link.owed.set(owed.get(sent..).filter(|_| sent > 0).ok_or(io::ErrorKind::WriteZero)?);
            }
            act(Pin::new(&mut self.stream), cx)
        };
        let outcome = { attempt }();
        self.link.is_stalled.set(outcome.is_pending());
        if outcome.is_ready() {
            self.stall = None;
            return outcome;
        }
        ready!(self.stall.get_or_insert_with(|| Box::pin(sleep(SEND_TIME))).as_mut().poll(cx));
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Socket<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Socket<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.get_mut().send(cx, |stream, cx| stream.poll_write(cx, buf))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().send(cx, |stream, cx| stream.poll_write_vectored(cx, bufs))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().send(cx, AsyncWrite::poll_flush)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().send(cx, AsyncWrite::poll_shutdown)
    }
}
