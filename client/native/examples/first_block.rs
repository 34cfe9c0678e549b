//! `first_block ADDRESS IMAGE`: overwrites the first 4 KiB of an image, and reads them back.

use drystone::blocking::Cluster;
use drystone::{OpenMode, Options};
use std::error::Error;

/// Returns what was read.
pub fn write_and_read(address: &str, name: &str) -> Result<Vec<u8>, Box<dyn Error>> {
    let cluster = Cluster::connect(&[address.parse()?], Options::default())?;
    let image = cluster.open(name, OpenMode::ReadWrite)?;

    // The write is durable when the call returns.
    image.write_at(0, &[b'R'; 4096])?;

    let mut block = vec![0; 4096];
    image.read_at(0, &mut block)?;
    Ok(block)
}

fn main() -> Result<(), Box<dyn Error>> {
    let args: Vec<String> = std::env::args().collect();
    let [_, address, name] = &args[..] else { return Err("usage: first_block ADDRESS IMAGE".into()) };
    let block = write_and_read(address, name)?;
    println!("read {}", String::from_utf8_lossy(&block[..4]));
    Ok(())
}
