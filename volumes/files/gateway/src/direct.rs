//! A large write goes directly to addresses that its gateway has reserved, and the leader then adopts them into the file. So a
//! write that lands late can only leak space. The gateway and the simulator both drive this, through [`DirectEnv`].

use files_protocol::{Answer, Body, ClientId, Credentials, Error, Handle, Op};
use reactor::IoBuf;
use volume::{RESERVATION_BYTES, Range};
use volume_client::{Promise, promise};
use wire::HoldNumber;

const BLOCK_BYTES: u64 = wire::BLOCK_BYTES as u64;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WriteKind {
    /// Its program waits for it.
    Plain,
    /// A mount has answered it from a buffer.
    Flush,
}

impl WriteKind {
    pub fn wrap(self, op: Op) -> Op {
        match self {
            Self::Plain => op,
            Self::Flush => op.into_flush(),
        }
    }
}

/// One gateway's access to one file system and its image.
#[allow(async_fn_in_trait, reason = "the futures never leave their thread")]
pub trait DirectEnv: Clone + 'static {
    type Image: Copy;

    fn root(&self) -> Handle;

    /// The id under which the gateway holds its reservations.
    fn client_id(&self) -> ClientId;

    /// An `Op::Join` with a new verifier, which makes the leader free the reservations that the gateway has forgotten.
    fn join_op(&self) -> Op;

    /// Lends the unused rest of the reservation. `0..0` means that the gateway has to join first.
    fn with_reservation<T>(&self, change: impl FnOnce(&mut Range) -> T) -> T;

    async fn forward(&self, credentials: &Credentials, handle: Handle, op: Op) -> Answer;

    async fn open_image(&self) -> Result<Self::Image, Error>;

    fn borrow_hold(&self, image: Self::Image, hold: HoldNumber);

    /// Fails with `Error::NotReserved` if the file system has another leader.
    async fn write_image(&self, image: Self::Image, address: u64, buf: &IoBuf) -> Result<(), Error>;

    fn spawn(&self, task: impl Future<Output = ()> + 'static);

    async fn pause_before_retry(&self);

    /// Runs `work`, or only pauses if other work is in flight.
    async fn single_flight(
        &self,
        work: impl Future<Output = Result<(), Error>> + 'static,
    ) -> Result<(), Error>;
}

/// Whole blocks of the reservation, and the image to write them to.
struct Allocation<Image> {
    image: Image,
    range: Range,
}

pub struct DirectWrite {
    pub credentials: Credentials,
    pub file: Handle,
    pub offset: u64,
    pub buf: IoBuf,
    pub kind: WriteKind,
}

impl DirectWrite {
    /// The write gets a task of its own, which gives the addresses back if the caller is dropped.
    pub async fn run(self, env: impl DirectEnv) -> Answer {
        let (promise, answer) = promise();
        env.clone().spawn(async move {
            let answer = self.write_and_adopt(&env, &promise).await;
            promise.resolve(answer);
        });
        answer.await
    }

    async fn write_and_adopt(&self, env: &impl DirectEnv, caller: &Promise<Answer>) -> Answer {
        let Self { ref credentials, file, offset, ref buf, kind } = *self;

        // The data has the same offset within a block in the volume as in the file.
        let padding = offset % BLOCK_BYTES;
        let padded_len = (padding + buf.len() as u64).next_multiple_of(BLOCK_BYTES);

        loop {
            let Allocation { image, range } = allocate(env, padded_len).await?;
            let address = range.start + padding;

            let answer = match env.write_image(image, address, buf).await {
                _ if !caller.is_awaited() => Err(Error::Io),
                Ok(()) => {
                    let adopt = Op::Adopt { offset, len: buf.len() as u32, address, owner: env.client_id() };
                    env.forward(credentials, file, kind.wrap(adopt)).await
                }
                Err(error) => Err(error),
            };

            if answer.is_err() {
                abandon(env, range.clone());
            }
            if answer != Err(Error::NotReserved) {
                return answer;
            }

            abandon_reservation_of(env, range.start);
            env.pause_before_retry().await;
        }
    }
}

async fn allocate<E: DirectEnv>(env: &E, len: u64) -> Result<Allocation<E::Image>, Error> {
    loop {
        let image = env.open_image().await?;
        if let Some(range) = env.with_reservation(|reserved| take_from(reserved, len)) {
            return Ok(Allocation { image, range });
        }
        env.single_flight(reserve(env.clone(), image)).await?;
    }
}

fn take_from(reserved: &mut Range, len: u64) -> Option<Range> {
    if reserved.end - reserved.start < len {
        return None;
    }

    let start = reserved.start;
    reserved.start += len;
    Some(start..start + len)
}

/// Replaces the rest of the reservation with a new one.
async fn reserve<E: DirectEnv>(env: E, image: E::Image) -> Result<(), Error> {
    let previous = env.with_reservation(std::mem::take);
    if previous.end == 0 {
        call_as_gateway(&env, env.join_op()).await?;
    }
    abandon(&env, previous);

    let reply = match call_as_gateway(&env, Op::Reserve).await {
        Ok(reply) => reply,
        // The caller finds no reservation and tries again, which joins first.
        Err(Error::Expired) => return Ok(()),
        Err(error) => return Err(error),
    };
    let Body::Reserved { address, len, hold } = reply.body else { return Err(Error::Io) };

    env.borrow_hold(image, hold);
    env.with_reservation(|reserved| *reserved = address..address + len);
    Ok(())
}

/// Gives up the rest of the reservation that an address came from, unless another task has replaced it already.
fn abandon_reservation_of(env: &impl DirectEnv, address: u64) {
    let rest = env.with_reservation(|reserved| reserved.clone());
    let whole = rest.end.saturating_sub(RESERVATION_BYTES)..rest.end;

    if whole.contains(&address) {
        env.with_reservation(|reserved| reserved.start = rest.end);
        abandon(env, rest);
    }
}

/// Gives addresses back to the leader, in the background.
fn abandon(env: &impl DirectEnv, range: Range) {
    if range.is_empty() {
        return;
    }

    let gateway = env.clone();
    let op = Op::Abandon { address: range.start, len: range.end - range.start };
    env.spawn(async move {
        // If this fails, the leader frees the addresses when the lease ends.
        let _ = call_as_gateway(&gateway, op).await;
    });
}

async fn call_as_gateway(env: &impl DirectEnv, op: Op) -> Answer {
    let credentials = Credentials { client: Some(env.client_id()), ..Credentials::default() };
    env.forward(&credentials, env.root(), op).await
}
