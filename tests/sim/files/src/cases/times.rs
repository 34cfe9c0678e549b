//! The times of files across a takeover.

use super::*;

#[test]
fn a_takeover_never_dates_a_file_before_its_last_overwrite() {
    const A_DAY_LATER_S: i64 = 86_400;

    let mut volume = Volume::new();
    let file = volume.put("file");
    let mtime_after = |volume: &mut Volume, op| {
        let call = Call { credentials: client(1), handle: file, op };
        volume.together(&[(0, call)]).remove(0).unwrap().attr.mtime
    };
    let overwrite = Op::Write { offset: Some(0), bytes: vec![2; BLOCK as usize] };

    mtime_after(&mut volume, overwrite.clone());
    volume.pass(4);
    volume.now.wall = volume::WallTime::new(4, 0);
    let answered = mtime_after(&mut volume, overwrite);

    volume.now.wall = volume::WallTime::new(A_DAY_LATER_S, 0);
    volume.take_over();
    let recovered = mtime_after(&mut volume, Op::GetAttr);
    assert!(answered < recovered && recovered < Time::new(11, 0), "{answered:?} has become {recovered:?}");
}
