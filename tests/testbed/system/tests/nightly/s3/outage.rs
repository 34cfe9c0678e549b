//! Transfers that are under way when the whole cluster stops answering.

use rustix::process::Signal;
use testbed_system::pattern;
use testbed_system::s3::http_client::*;

/// More than the sockets and the gateway's read-ahead hold.
const DOWNLOAD_BYTES: usize = 48 << 20;
const UPLOAD_BYTES: usize = 6 << 20;
/// The gateway takes this much of an upload without waiting for the cluster.
const LAST_BYTES: usize = 1 << 20;

#[test]
fn uploads_and_downloads_go_on_after_an_outage_in_which_other_requests_time_out() {
    let (rig, s3) = start(1);
    let stored = pattern(1, DOWNLOAD_BYTES);
    s3.put("/box/stored").body(&stored).ok();
    let mut download = s3.get("/box/stored").open();
    let head = download.head();

    let data = pattern(2, UPLOAD_BYTES);
    let (first, last) = data.split_at(UPLOAD_BYTES - LAST_BYTES);
    let multipart = s3.begin_upload("/box/parts", &[]);
    let mut uploads = ["/box/whole".to_owned(), format!("{multipart}&partNumber=1")]
        .map(|target| s3.put(&target).body(&data).admitted());
    uploads.iter_mut().for_each(|upload| upload.write(first));

    rig.cluster.fleet.signal(0, Signal::STOP).unwrap();
    let downloaded = std::thread::scope(|scope| {
        let reader = scope.spawn(|| download.rest(head).body);
        uploads.iter_mut().for_each(|upload| upload.write(last));

        // After the second, the transfers have waited for longer than any other request does.
        let codes = [(); 2].map(|()| s3.put("/box/small").body("text").code());
        rig.cluster.fleet.signal(0, Signal::CONT).unwrap();
        assert_eq!(codes, ["ServiceUnavailable"; 2]);
        reader.join().unwrap()
    });
    assert!(downloaded == stored, "the download has ended after {} bytes", downloaded.len());

    let [whole, part] = uploads.map(|mut upload| upload.response());
    assert_eq!([whole.status, part.status], [200, 200]);
    let part = format!("<Part><PartNumber>1</PartNumber><ETag>{}</ETag></Part>", part.header("etag"));
    s3.post(&multipart).body(format!("<CompleteMultipartUpload>{part}</CompleteMultipartUpload>")).ok();
    for path in ["/box/whole", "/box/parts"] {
        assert!(s3.get(path).ok().body == data, "{path}");
    }
}
