//! Exports within exports. A file's place decides which of them applies, whichever directory above it the client has mounted.
//!
//! The narrowest network wins, and among equals the innermost directory. The leader is asked only if their flags differ.

use crate::caller::Caller;
use crate::handle::HandleFormat;
use crate::wakers::join_all;
use crate::{Host, Status};
use files_protocol::{Body, Credentials, Error, Files, Handle, Inode, Location, Op};
use placement::files::{Export, ExportPath, ExportedDirectory};

/// The export of a file, which holds for the rest of one request.
#[derive(Clone, Copy)]
pub(crate) struct ResolvedExport {
    format: HandleFormat,
    file: Handle,
    export: Export,
}

struct InnerExport<'a> {
    path: &'a ExportPath,
    export: Export,
}

impl<H: Host> Caller<'_, H> {
    /// The export that applies to the caller at a file. A refusal is counted and logged.
    pub(crate) async fn export_of(&self, file: Handle) -> Result<Export, Status> {
        let outer = self.check_export(file.image)?;
        let format = self.handle_format.get();
        let is_top = matches!(file.inode, Inode::ROOT | Inode::SNAPSHOTS);
        if is_top || file.snapshot.is_some() || format == HandleFormat::Pseudo {
            return Ok(outer);
        }
        if let Some(known) = self.resolved.get().filter(|known| known.format == format && known.file == file)
        {
            return Ok(known.export);
        }

        let file_systems = self.file_systems()?;
        let file_system = file_systems.iter().find(|fs| fs.image == file.image).ok_or(Status::STALE)?;
        let nested = self.inner_exports(&file_system.options.directories, &outer);
        if nested.iter().all(|inner| Export { to: outer.to, ..inner.export } == outer) {
            return Ok(outer);
        }

        // The box keeps the futures of all other requests small.
        let export = Box::pin(self.choose_export(file, outer, &nested)).await?;
        self.peer.check_port(export).map_err(|reason| self.refuse(&file_system.name, reason))?;
        self.resolved.set(Some(ResolvedExport { format, file, export }));
        Ok(export)
    }

    /// The exports that override that of the current handle somewhere, the one with the highest precedence last.
    fn inner_exports<'a>(
        &self,
        directories: &'a [ExportedDirectory],
        outer: &Export,
    ) -> Vec<InnerExport<'a>> {
        let format = self.handle_format.get();
        let mounted = directories.iter().find(|directory| format == HandleFormat::Subtree(directory.key));

        let mut nested = Vec::new();
        for ExportedDirectory { path, exports, .. } in directories {
            if mounted.is_none_or(|mounted| mounted.path.is_above(path))
                && let Some(export) = self.peer.matching_export(exports)
                && export.overrides(outer)
            {
                nested.push(InnerExport { path, export });
            }
        }
        nested.sort_by_key(|inner| (inner.export.to.bits, inner.path.components().count()));
        nested
    }

    async fn choose_export(
        &self,
        file: Handle,
        outer: Export,
        nested: &[InnerExport<'_>],
    ) -> Result<Export, Status> {
        let locations = join_all(nested.iter().map(|inner| self.location_of(file, inner.path))).await;

        let mut export = outer;
        for (inner, location) in nested.iter().zip(locations) {
            match location? {
                Location::Outside => {}
                Location::Same | Location::Below => export = inner.export,
                // Not all hard links of the file are known, so it gets only what both exports allow.
                Location::Unknown => {
                    export.read_only |= inner.export.read_only;
                    export.no_root_squash &= inner.export.no_root_squash;
                    export.any_port &= inner.export.any_port;
                }
            }
        }
        Ok(export)
    }

    async fn location_of(&self, file: Handle, path: &ExportPath) -> Result<Location, Status> {
        let op = Op::Locate { path: path.as_str().into() };
        let answer = self.server.host.files().call(&Credentials::default(), file, op).await;

        match answer.map(|reply| reply.body) {
            Ok(Body::Location(location)) => Ok(location),
            Ok(_) => Err(Status::SERVERFAULT),
            // An exported directory need not exist, and the locks of a file that is gone can still be released.
            Err(Error::NotFound | Error::NotDirectory | Error::Stale) => Ok(Location::Outside),
            Err(error) => Err(error.into()),
        }
    }

    /// Refuses a link or rename between two places where the caller has different rights, since only one of them is authorized.
    pub(crate) async fn check_same_rights(&self, file: Handle, other: Handle) -> Result<(), Status> {
        let rights = |export: Export| [export.read_only, export.no_root_squash, export.look_up_groups];
        if rights(self.export_of(file).await?) != rights(self.export_of(other).await?) {
            return Err(Status::XDEV);
        }
        Ok(())
    }
}
