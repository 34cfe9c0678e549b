//! MOUNT version 3 (RFC 1813, appendix I): paths become handles.

use crate::caller::{self, Caller};
use crate::rpc::{AUTH_NONE, AUTH_SYS, Refusal};
use crate::xdr::{Reader, Writer};
use crate::{Host, Status, handle};
use files_protocol::{Handle, Kind, Op};

const PATH_BYTES_MAX: u32 = 1024;
/// Mounts that are remembered. The list is only for people.
const MOUNTS_MAX: usize = 1024;
const RETRY_MS: u64 = 100;

fn components(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    path.split(|byte| *byte == b'/').filter(|name| !name.is_empty())
}

impl<H: Host> Caller<'_, H> {
    pub(crate) async fn mount(
        &self,
        procedure: u32,
        args: &mut Reader<'_>,
        out: &mut Writer,
    ) -> Result<(), Refusal> {
        let client = self.peer.host;
        let mounts = &self.server.mounts;
        // MOUNT has no way to say "try later".
        let all = loop {
            match self.file_systems() {
                Ok(all) => break all,
                Err(_) => self.server.host.sleep(RETRY_MS).await,
            }
        };
        let visible = all.iter().filter(|it| self.peer.named_in(it).is_some());
        match procedure {
            // MNT.
            1 => {
                let path = args.bytes_up_to(PATH_BYTES_MAX)?;
                match self.resolve(path).await {
                    Ok(directory) => {
                        handle::write(out.u32(0), directory, self.form.get())
                            .words(&[2, AUTH_SYS, AUTH_NONE]);
                        if mounts.borrow().len() < MOUNTS_MAX {
                            mounts.borrow_mut().insert((client, path.to_vec()));
                        }
                    }
                    Err(Status::STALE) => _ = out.u32(Status::NOENT.0),
                    Err(status) => _ = out.u32(status.0),
                }
            }
            // DUMP.
            2 => {
                for (host, path) in mounts.borrow().iter() {
                    let name = components(path).next();
                    if out.size() < self.room && visible.clone().any(|it| Some(it.name.as_bytes()) == name) {
                        out.bool(true).bytes(host.to_string().as_bytes()).bytes(path);
                    }
                }
                out.bool(false);
            }
            // UMNT and UMNTALL.
            3 => _ = mounts.borrow_mut().remove(&(client, args.bytes_up_to(PATH_BYTES_MAX)?.to_vec())),
            4 => mounts.borrow_mut().retain(|(host, _)| *host != client),
            // EXPORT.
            5 => {
                for file_system in visible {
                    if out.size() >= self.room {
                        break;
                    }
                    out.bool(true).bytes(format!("/{}", file_system.name).as_bytes());
                    for export in &file_system.options.exports {
                        out.bool(true).bytes(export.to.to_string().as_bytes());
                    }
                    out.bool(false);
                }
                out.bool(false);
            }
            _ => return Err(Refusal::Procedure),
        }
        Ok(())
    }

    async fn resolve(&self, path: &[u8]) -> Result<Handle, Status> {
        let mut names = components(path);
        let mut at = self.root(names.next().unwrap_or_default())?;
        let mut guest = self.enter(at).await?;
        guest.may_give_up = false;
        self.begin_mount(&guest, at.image).await?;
        for name in names {
            let found = guest.call(at, Op::Lookup { name: caller::name(name)? }).await?.child;
            at = found.filter(|it| it.kind == Kind::Directory).ok_or(Status::NOTDIR)?.handle;
        }
        Ok(at)
    }
}
