//! A writer of 4 KiB at depth 1 and a stream of 1 MiB writes on another image: each alone, then both together.

use crate::layers::Effort;
use crate::report::Report;
use crate::rows::Reach;
use crate::setting::{Build, IMAGE, POOL, Setting, Shape, wait_for_fio};
use admin_cluster::Error;
use demo::fio::FioJob;
use std::path::Path;

/// What the column R holds in these rows.
pub const YARDSTICKS: &str = "R of fair-…: the same job alone";
const WRITER_ROW: &str = "fair-write-4k-d1";
const STREAM_ROW: &str = "fair-write-1m-d16";
/// The writer is to keep a third of its rate, and the stream 80 %.
const WRITER_REACH: Reach = Reach::TimesPlain(3.0);
const STREAM_REACH: Reach = Reach::TimesPlain(1.25);
const STREAM_IMAGE: &str = "stream";
const IMAGE_BYTES: u64 = 128 << 20;

/// Adds the rows. Their value is the inverse of the rate.
pub fn measure(
    report: &mut Report,
    wanted: &dyn Fn(&str) -> bool,
    dir: &Path,
    effort: Effort,
) -> Result<(), Error> {
    if !wanted(WRITER_ROW) && !wanted(STREAM_ROW) {
        return Ok(());
    }

    crate::progress("a writer beside a stream");
    let shape = Shape { image_bytes: IMAGE_BYTES, ..Shape::usual(2 * IMAGE_BYTES) };
    let mut setting = Setting::of(&Build::own()?, dir, shape)?;
    setting.cluster.create_image(STREAM_IMAGE, POOL, IMAGE_BYTES)?;
    for image in [IMAGE, STREAM_IMAGE] {
        setting.overwrite(&setting.target(image))?;
    }

    let start = |image: &str, rw, bs, depth| {
        let extra = vec![
            format!("--size={IMAGE_BYTES}"),
            format!("--runtime={}", effort.seconds),
            "--time_based".into(),
            "--norandommap".into(),
        ];
        setting.start_fio(&FioJob { name: image.into(), rw, bs, depth, extra }, &setting.target(image))
    };
    let start_writer = || start(IMAGE, "randwrite", "4k", 1);
    let start_stream = || start(STREAM_IMAGE, "write", "1m", 16);
    let us_per_op = |run| wait_for_fio(run).map(|result| 1e6 / result.iops);

    let mut writer_pairs = Vec::new();
    let mut stream_pairs = Vec::new();
    for _ in 0..effort.runs {
        let writer_alone = us_per_op(start_writer()?)?;
        let stream_alone = us_per_op(start_stream()?)?;

        let stream = start_stream()?;
        let writer = start_writer()?;
        writer_pairs.push([us_per_op(writer)?, writer_alone]);
        stream_pairs.push([us_per_op(stream)?, stream_alone]);
    }
    report.add_pairs(WRITER_ROW, "us/op", &writer_pairs, WRITER_REACH);
    report.add_pairs(STREAM_ROW, "us/op", &stream_pairs, STREAM_REACH);
    setting.end()
}
