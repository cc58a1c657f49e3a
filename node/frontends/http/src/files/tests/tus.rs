//! Tests of the tus 1.0 protocol.

use super::*;

const TUS: (&str, &str) = ("tus-resumable", "1.0.0");
const DATA: (&str, &str) = ("content-type", "application/offset+octet-stream");

impl TestFrontend {
    async fn create(&self, headers: &[(&str, &str)], body: &'static str) -> String {
        let (status, headers, body) = self.send(&format!("POST {FILES}"), headers, body).await;
        assert_eq!(status, StatusCode::CREATED, "{body:?}");
        header(&headers, "location").to_owned()
    }

    async fn head(&self, upload: &str) -> HeaderMap {
        let (status, headers, _) = self.send(&format!("HEAD {upload}"), &[TUS], "").await;
        assert_eq!(status, StatusCode::OK, "{upload}");
        headers
    }
}

#[tokio::test]
async fn advertises_extensions_and_rejects_the_others() {
    let mut frontend = TestFrontend::start().await;
    for origins in [vec![], vec!["https://shop.example".to_owned()]] {
        frontend.router = router_for(&frontend.node, &origins);
        let (status, headers, _) = frontend.send(&format!("OPTIONS {FILES}"), &[("tus-resumable", "9")], "").await;
        assert!(status.is_success(), "{status}");
        let found = ["tus-version", "tus-extension", "tus-max-size"].map(|name| header(&headers, name));
        assert_eq!(found, ["1.0.0", "creation,creation-with-upload,creation-defer-length", "4194304"]);
    }

    let length = ("upload-length", "0");
    for (sent, expected_status, expected_text) in [
        (&[TUS, length, ("upload-concat", "partial")][..], 400, "parallel uploads"),
        (&[TUS, ("upload-concat", "final;/v1/uploads/1-0-0")], 400, "concatenation"),
        (&[TUS, length, ("upload-checksum", "sha1 AAAA")], 400, "checksum"),
        (&[("tus-resumable", "0.2.2"), length], 412, "1.0.0"),
        (&[TUS], 400, "Upload-Length"),
        (&[TUS, ("upload-defer-length", "2")], 400, "must be 1"),
        (&[TUS, length, ("upload-metadata", "filename !")], 400, "base64"),
        (&[TUS, ("upload-length", "4194305")], 413, "events.file_bytes_max"),
    ] {
        let (status, headers, problem) = frontend.json(&format!("POST {FILES}"), sent, "").await;
        assert_eq!((status.as_u16(), header(&headers, "tus-resumable")), (expected_status, "1.0.0"), "{sent:?}");
        assert!(problem["detail"].as_str().is_some_and(|detail| detail.contains(expected_text)), "{problem}");
        assert_eq!(headers.contains_key("tus-version"), expected_status == 412);
    }
    assert!(frontend.announced().await.is_empty(), "no file is stored");
    frontend.node.stop().await;
}

#[tokio::test]
async fn deferred_length_and_metadata_last_across_requests() {
    let frontend = TestFrontend::start().await;
    let metadata = "filename YS50eHQ=,is_confidential";
    let upload = frontend.create(&[TUS, DATA, ("upload-defer-length", "1"), ("upload-metadata", metadata)], "ab").await;
    let headers = frontend.head(&upload).await;
    let found = ["upload-offset", "upload-defer-length", "upload-metadata"].map(|name| header(&headers, name));
    assert_eq!(found, ["2", "1", metadata]);

    let patch = format!("PATCH {upload}");
    let offset = ("upload-offset", "2");
    assert_eq!(frontend.send(&patch, &[TUS, offset, ("content-type", "text/plain")], "c").await.0, 415);
    assert_eq!(frontend.send(&patch, &[TUS, DATA, offset, ("upload-length", "1")], "").await.0, 400);
    assert_eq!(frontend.send(&patch, &[TUS, DATA, offset, ("upload-length", "4")], "c").await.0, 204);
    let headers = frontend.head(&upload).await;
    assert_eq!(["upload-length", "upload-defer-length"].map(|name| header(&headers, name)), ["4", ""]);

    let last = [TUS, DATA, ("upload-offset", "3"), ("x-http-method-override", "PATCH")];
    let (status, headers, _) = frontend.send(&format!("POST {upload}"), &last, "d").await;
    assert_eq!((status.as_u16(), header(&headers, "upload-offset")), (204, "4"));
    assert_eq!(frontend.send(&patch, &[TUS, DATA, ("upload-offset", "4")], "e").await.0, 400, "data after the end");
    assert_eq!(header(&frontend.head(&upload).await, "upload-metadata"), metadata);
    assert_eq!(frontend.send(&format!("GET {}", upload.replace("uploads", "files")), &[], "").await.2, "abcd");
    assert_eq!(frontend.announced().await[0]["name"], "a.txt");
    frontend.node.stop().await;
}

#[tokio::test]
async fn upload_that_completes_on_creation_has_an_upload_url() {
    let frontend = TestFrontend::start().await;
    for (length, body) in [("0", ""), ("3", "abc")] {
        let upload = frontend.create(&[TUS, DATA, ("upload-length", length)], body).await;
        assert_eq!(header(&frontend.head(&upload).await, "upload-offset"), length);
    }
    frontend.node.stop().await;
}

#[tokio::test]
async fn head_completes_an_upload_that_has_all_its_bytes() {
    let frontend = TestFrontend::start().await;
    let upload = frontend.create(&[TUS, ("upload-length", "3")], "").await;
    let parts: [Result<&str, io::Error>; 2] = [Ok("abc"), Err(io::Error::other("the connection broke"))];
    let body = Body::from_stream(futures::stream::iter(parts));
    assert_eq!(frontend.send(&format!("PATCH {upload}"), &[TUS, DATA, ("upload-offset", "0")], body).await.0, 400);
    assert!(frontend.announced().await.is_empty());

    assert_eq!(header(&frontend.head(&upload).await, "upload-offset"), "3");
    assert_eq!(frontend.announced().await.len(), 1, "a tus client reports success now");
    frontend.node.stop().await;
}

#[tokio::test]
async fn released_command_line_receives_the_file_description() {
    let frontend = TestFrontend::start().await;
    let upload = frontend.create(&[TUS, ("upload-length", "3")], "").await;
    let (status, _, file) = frontend.json(&format!("PATCH {upload}"), &[TUS, ("upload-offset", "0")], "abc").await;
    assert_eq!((status, &file["size"]), (StatusCode::OK, &json!(3)));
    frontend.node.stop().await;
}
