//! A write-back mount that has missed a grace period. Few seeds bring it back to a file that another host has written.

use super::*;
use files_gateway::FilesProtocol;
use volume_client::ChangeLog;

const MOUNT: u64 = 7;
/// A write of this length grows the file. A mere overwrite would make it hot, and be committed.
const LONGER: usize = 20_000;

#[test]
fn an_overwrite_is_refused_also_behind_an_append_and_by_the_next_leader() {
    let mut volume = Volume::new(files::FORMAT);
    let file = volume.put("file");
    let call = |key, op| {
        let credentials = Credentials {
            is_kernel_checked: true,
            idempotency_key: Some(IdempotencyKey([key; 16])),
            ..Credentials::default()
        };
        (MOUNT, Call { credentials, handle: file, op })
    };
    let write = |offset| Op::Write { offset, bytes: vec![1; if offset.is_some() { LONGER } else { 1 }] };
    let subscribe = [call(0, Op::Subscribe(Some(LeaseMode::WriteBack)))];
    volume.together(&subscribe).remove(0).unwrap();

    let mut log = ChangeLog::<FilesProtocol>::default();
    for change in [[call(1, write(None))], [call(2, write(Some(0)))]] {
        log.on_answer(&change[0].1, &volume.together(&change)[0]);
    }
    let replays = Vec::from_iter(log.replays().iter().map(|replay| (MOUNT, replay.clone())));
    let replay = |volume: &mut Volume| Vec::from_iter(volume.together(&replays).into_iter().map(Result::err));

    volume.take_over();
    volume.pass(6);
    volume.now.wall = volume::WallTime::new(6, 0);
    volume.call(2, file, write(Some(0))).unwrap();
    // As `cp -p` does.
    let mtime = Some(files_protocol::SetTime::At(files_protocol::Time(-1)));
    let changes = files_protocol::AttrChanges { mtime, ..Default::default() };
    volume.call(2, file, Op::SetAttr { changes, ctime: None }).unwrap();
    assert_eq!(replay(&mut volume), [None, Some(Error::Changed)]);

    volume.together(&subscribe).remove(0).unwrap();
    volume.take_over();
    assert_eq!(replay(&mut volume), [None, Some(Error::Cancelled)]);
}
