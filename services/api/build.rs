//! Lists the files of the page, so that they are built in.

use std::path::PathBuf;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed=page/src");
    let mut names = Vec::new();
    for entry in std::fs::read_dir("page/src").into_iter().flatten() {
        let entry = entry?;
        if entry.file_type()?.is_file() {
            names.extend(entry.file_name().into_string().ok().filter(|name| !name.starts_with('.')));
        }
    }
    names.sort();
    let entry = |name: &String| {
        format!(
            "({name:?}, include_bytes!(concat!(env!(\"CARGO_MANIFEST_DIR\"), \"/page/src/\", {name:?}))),"
        )
    };
    let list = format!("&[{}]", names.iter().map(entry).collect::<String>());
    Ok(std::fs::write(PathBuf::from(std::env::var("OUT_DIR")?).join("page.rs"), list)?)
}
