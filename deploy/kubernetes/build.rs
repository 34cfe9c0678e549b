fn main() -> std::io::Result<()> {
    println!("cargo::rerun-if-changed=proto/csi.proto");
    tonic_prost_build::compile_protos("proto/csi.proto")
}
