//! Erasure-coded pools beside three copies, and our encoding beside ISA-L itself.
//!
//! Each code runs on as many nodes as it has shards, so that every shard crosses the network as on real hosts. The pool of three
//! copies that it is compared with lies on the same nodes, and the two take turns in every row.

use crate::report::{Measured, Report};
use crate::rows::{Reach, Row, Value, row};
use crate::setting::{Build, IMAGE_BYTES, Setting, Shape, make_coded_pool};
use crate::{Args, progress};
use admin_cluster::Error;
use isal_sys as _;
use std::ffi::c_int;
use std::hint::black_box;
use support_os::deadline::Stopwatch;
use wire::BLOCK_BYTES;
use wire::shard::Code;

pub const YARDSTICKS: &str = "R of coded-…: three copies on the same nodes; of coded-…-encode: ISA-L called directly. …-floor: a read and a write of three copies";
/// The pool and its image.
const CODED: &str = "coded";
/// The two pools take short turns, so that a change in the machine's speed hits both.
const RUNS: usize = 7;
const SECONDS: u32 = 1;
/// Objects that are encoded in one run.
const ENCODINGS: u32 = 10_000;

/// Name, fio's `--rw`, block size, depth, and how many times the CPU time of three copies 2+1 and 4+2 may take.
const WORK: [(&str, &str, &str, u32, [f64; 2]); 7] = [
    ("write-1m-d16", "write", "1m", 16, [0.75, 0.95]),
    ("read-1m-d16", "read", "1m", 16, [1.15, 1.3]),
    ("read-4k-d128", "randread", "4k", 128, [1.1, 1.1]),
    ("read-4k-d1", "randread", "4k", 1, [1.1, 1.1]),
    ("write-4k-d128", "randwrite", "4k", 128, [1.5, 3.0]),
    ("write-4k-d1", "randwrite", "4k", 1, [1.5, 2.8]),
    // They are joined; one after the other they would cost what they do at depth 1.
    ("write-4k-in-order-d32", "write", "4k", 32, [1.5, 3.0]),
];

pub fn measure(report: &mut Report, wanted: &dyn Fn(&str) -> bool, args: &Args) -> Result<(), Error> {
    let (runs, seconds, image_bytes) =
        if args.quick { (1, 1, IMAGE_BYTES / 16) } else { (RUNS, SECONDS, IMAGE_BYTES / 2) };
    let (runs, seconds) = (args.runs.unwrap_or(runs).max(1), args.seconds.unwrap_or(seconds));
    for (column, code) in [Code::new(2, 1), Code::new(4, 2)].into_iter().flatten().enumerate() {
        let name = format!("coded-{code}-encode");
        if wanted(&name) {
            let pairs: Vec<_> = (0..3 * runs).map(|_| encode_us(code)).collect();
            report.add_pairs(&name, "us/object", &pairs, Reach::TimesPlain(1.11));
        }
        let rows = WORK.map(|(name, rw, bs, depth, limits)| Row {
            bs,
            depth,
            ..row(
                format!("coded-{code}-{name}").leak(),
                rw,
                Value::CpuPerOp,
                Reach::TimesPlain(limits[column]),
            )
        });
        let rows: Vec<&Row> = rows.iter().filter(|row| wanted(row.name)).collect();
        if rows.is_empty() {
            continue;
        }
        let nodes = u64::from(code.width());
        // The two images fill 4.5 of these 12 shares.
        let disk_bytes = (12 * image_bytes / nodes).max(IMAGE_BYTES);
        let mut setting =
            Setting::of(&Build::own()?, &args.dir, Shape { nodes, disk_bytes, ..Shape::usual(image_bytes) })?;
        make_coded_pool(&mut setting.cluster, CODED, code)?;
        setting.cluster.create_image(CODED, CODED, image_bytes)?;
        let targets = [setting.image_target(), setting.target(CODED)];
        progress(&format!("filling an image of three copies and one of {code}, on {nodes} nodes"));
        targets.iter().try_for_each(|target| setting.overwrite(target))?;
        for round in 1..=runs {
            for row in &rows {
                progress(&format!("run {round} of {runs}: {}", row.name));
                let [copies, coded] = targets.each_ref().map(|target| {
                    let (counters, cpu) = (setting.counters()?, setting.nodes_cpu()?);
                    let result = setting.fio(row, target, seconds)?;
                    let cpu = setting.nodes_cpu()?.saturating_sub(cpu) + result.cpu;
                    Ok::<_, Error>(
                        Measured::of(row, &result, cpu, Some(setting.counters()?.since(&counters)))
                            .among(nodes),
                    )
                });
                report.add(row, copies?, coded?);
            }
        }
        if let Some(small_writes) = rows.iter().find(|row| row.name == "coded-2+1-write-4k-d128") {
            let pairs = (0..runs).map(|_| read_modify_write_us(&setting, small_writes, seconds));
            let pairs = pairs.collect::<Result<Vec<_>, _>>()?;
            report.add_pairs(
                &format!("{}-floor", small_writes.name),
                "us CPU/op",
                &pairs,
                small_writes.reach,
            );
        }
        setting.end()?;
    }
    Ok(())
}

/// A small write to 2+1 has to read one block first. This is the CPU time of three copies for a write with a read beside it, and for a
/// write alone.
fn read_modify_write_us(setting: &Setting, writes: &Row, seconds: u32) -> Result<[f64; 2], Error> {
    let cpu_us = |row: &Row| -> Result<f64, Error> {
        let before = setting.nodes_cpu()?;
        let result = setting.fio(row, &setting.image_target(), seconds)?;
        let cpu = setting.nodes_cpu()?.saturating_sub(before) + result.cpu;
        Ok(cpu.as_secs_f64() * 1e6 / result.ios as f64)
    };

    let half_reads = Row { rw: "randrw", ..*writes };
    Ok([2.0 * cpu_us(&half_reads)?, cpu_us(writes)?])
}

unsafe extern "C" {
    fn gf_gen_cauchy1_matrix(matrix: *mut u8, rows: c_int, columns: c_int);
    fn ec_init_tables(sources: c_int, outputs: c_int, coefficients: *const u8, tables: *mut u8);
    fn ec_encode_data(
        len: c_int,
        sources: c_int,
        outputs: c_int,
        tables: *const u8,
        from: *const *const u8,
        to: *const *mut u8,
    );
}

/// Microseconds for one object: row by row as a primary encodes it, and in one call of ISA-L.
fn encode_us(code: Code) -> [f64; 2] {
    let (n, k, len) =
        (usize::from(code.data()), usize::from(code.parity()), code.rows() as usize * BLOCK_BYTES);
    let mut memory: Vec<u8> = (0..(n + k) * len + BLOCK_BYTES).map(|at| (at % 251) as u8).collect();
    let start = memory.as_ptr().align_offset(BLOCK_BYTES);
    let (data, parity) = memory[start..][..(n + k) * len].split_at_mut(n * len);
    let timed = |work: &mut dyn FnMut()| {
        let watch = Stopwatch::start();
        (0..ENCODINGS).for_each(|_| work());
        watch.elapsed().as_secs_f64() * 1e6 / f64::from(ENCODINGS)
    };

    let (coder, mut fits) = (engine_erasure::Coder::new(code), true);
    let ours = timed(&mut || {
        for at in (0..len).step_by(BLOCK_BYTES) {
            let (mut from, mut to): ([&[u8]; 4], [&mut [u8]; 2]) = Default::default();
            from.iter_mut().zip(data.chunks(len)).for_each(|(block, run)| *block = &run[at..][..BLOCK_BYTES]);
            to.iter_mut()
                .zip(parity.chunks_mut(len))
                .for_each(|(block, run)| *block = &mut run[at..][..BLOCK_BYTES]);
            fits &= coder.encode(black_box(&from[..n]), &mut to[..k]).is_ok();
        }
    });

    let (mut matrix, mut tables) = (vec![0; (n + k) * n], vec![0; 32 * n * k]);
    let from: Vec<_> = data.chunks(len).map(<[u8]>::as_ptr).collect();
    let to: Vec<_> = parity.chunks_mut(len).map(<[u8]>::as_mut_ptr).collect();
    // SAFETY: the matrix has n + k rows of n bytes, the last k of which get 32 bytes of table for each byte. There are n sources and
    // k outputs of `len` bytes.
    let direct = unsafe {
        gf_gen_cauchy1_matrix(matrix.as_mut_ptr(), (n + k) as c_int, n as c_int);
        ec_init_tables(n as c_int, k as c_int, matrix[n * n..].as_ptr(), tables.as_mut_ptr());
        timed(&mut || {
            ec_encode_data(len as c_int, n as c_int, k as c_int, tables.as_ptr(), from.as_ptr(), to.as_ptr())
        })
    };
    [if fits { ours } else { f64::NAN }, direct]
}
