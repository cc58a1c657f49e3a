//! Encodes HTTP/2 headers and trailers for links.

use http::uri::Scheme;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode, Uri};
use weft_cluster_base::caller::Trace;
use weft_cluster_registry::policy::ResponseStatus;
use weft_cluster_routing::route;
use weft_proto::internal::v1::CallHeader;
use weft_telemetry::{TRACEPARENT, TRACESTATE};

use crate::call::protocol::{Fields, Head};
use crate::protocols::http1::trusted::remove_trusted_headers;

impl Head for Request<()> {
    fn fields(&self) -> Fields<&str, impl Iterator<Item = (&[u8], &[u8])>> {
        let path = self.uri().path_and_query().map_or("", |path| path.as_str());
        let authority = self.uri().authority().map_or("", |authority| authority.as_str());
        Fields { path, authority, status: 0, headers: pairs(self.headers()) }
    }

    fn traced(&self, trace: &Trace) -> Option<Self> {
        let parent = HeaderValue::from_str(trace.parent()?).ok()?;
        let mut request = self.clone();
        request.headers_mut().insert(HeaderName::from_static(TRACEPARENT), parent);
        if let Some(state) = HeaderValue::from_str(trace.state()).ok().filter(|state| !state.is_empty()) {
            request.headers_mut().entry(TRACESTATE).or_insert(state);
        }
        Some(request)
    }

    fn read(fields: Fields<String, Vec<CallHeader>>) -> Result<Self, String> {
        let mut uri = Uri::builder().path_and_query(fields.path);
        if !fields.authority.is_empty() {
            uri = uri.scheme(Scheme::HTTP).authority(fields.authority);
        }
        let mut request = Request::new(());
        *request.headers_mut() = map(fields.headers)?;
        *request.uri_mut() = uri.build().map_err(|error| format!("invalid path or authority: {error}"))?;
        route::method_of(request.uri().path()).ok_or("the path does not name a method")?;
        Ok(request)
    }
}

impl Head for Response<()> {
    fn fields(&self) -> Fields<&str, impl Iterator<Item = (&[u8], &[u8])>> {
        Fields { path: "", authority: "", status: self.status().as_u16().into(), headers: pairs(self.headers()) }
    }

    fn is_interim(&self) -> bool {
        self.status().is_informational() && self.status() != StatusCode::SWITCHING_PROTOCOLS
    }

    fn response_status(&self) -> Option<ResponseStatus> {
        match self.status().as_u16() {
            status @ 400..600 => Some(ResponseStatus::Http(status)),
            _ => self.headers().response_status(),
        }
    }

    fn read(fields: Fields<String, Vec<CallHeader>>) -> Result<Self, String> {
        let code = u16::try_from(fields.status).ok().and_then(|code| StatusCode::from_u16(code).ok());
        let mut response = Response::new(());
        *response.status_mut() = code.ok_or_else(|| format!("{} is not a valid HTTP status", fields.status))?;
        *response.headers_mut() = map(fields.headers)?;
        Ok(response)
    }
}

/// Trailers.
impl Head for HeaderMap {
    fn fields(&self) -> Fields<&str, impl Iterator<Item = (&[u8], &[u8])>> {
        Fields { path: "", authority: "", status: 0, headers: pairs(self) }
    }

    fn remove_trusted(&mut self) {
        remove_trusted_headers(self);
    }

    fn response_status(&self) -> Option<ResponseStatus> {
        self.get("grpc-status").map(|status| ResponseStatus::from_grpc_header(status.as_bytes()))
    }

    fn read(fields: Fields<String, Vec<CallHeader>>) -> Result<Self, String> {
        map(fields.headers)
    }
}

fn pairs(headers: &HeaderMap) -> impl Iterator<Item = (&[u8], &[u8])> {
    headers.iter().map(|(name, value)| (name.as_str().as_bytes(), value.as_bytes()))
}

fn map(headers: Vec<CallHeader>) -> Result<HeaderMap, String> {
    let mut map = HeaderMap::with_capacity(headers.len());
    for header in headers {
        let name = HeaderName::from_bytes(&header.name).map_err(|error| format!("invalid header name: {error}"))?;
        let value = HeaderValue::from_maybe_shared(header.value).map_err(|error| format!("header {name}: {error}"))?;
        map.append(name, value);
    }
    Ok(map)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use prost::Message;
    use weft_cluster_base::caller::Caller;
    use weft_cluster_base::ids::InstanceId;
    use weft_link::FrameParts;
    use weft_proto::internal::v1::{
        CallAnswer, CallFrame, CallHead, CallOpen, CallResponseHead, CallTrailers, CallWhole, call_answer, call_frame,
        call_open,
    };

    use super::*;
    use crate::call::failure::CallError;
    use crate::forward::frames::{
        HEADERS_MAX, answer, continued, data, end, failure, frame, open, request_of, response, response_of, trailers,
        trailers_of, whole_answer, whole_call,
    };

    const GOLDEN: [&str; 15] = [
        "08ac0212112f742e4563686f2f556e6172793f613d621a0c73686f702e6578616d706c6522200a0c636f6e74656e742d7479706512106170706c69636174696f6e2f67727063220d0a05612d62696e12044141454322090a05612d62696e120028d00f31090000000000000042090a076e6f64653a6e313a0568656c6c6f",
        "0801120d2f742e4563686f2f556e6172791a00310100000000000000",
        "0a6d08ac0212112f742e4563686f2f556e6172793f613d621a0c73686f702e6578616d706c6522200a0c636f6e74656e742d7479706512106170706c69636174696f6e2f67727063220d0a05612d62696e12044141454322090a05612d62696e1200280142090a076e6f64653a6e31",
        "0a5808c80112200a0c636f6e74656e742d7479706512106170706c69636174696f6e2f67727063120d0a05612d62696e12044141454312090a05612d62696e12001a100a0b677270632d737461747573120130220568656c6c6f",
        "0a0308c801",
        "12100a0a08191204676f6e65180210011801",
        "1808",
        "210900000000000000",
        "0a4108c80112200a0c636f6e74656e742d7479706512106170706c69636174696f6e2f67727063120d0a05612d62696e12044141454312090a05612d62696e12001800",
        "0a0508c8011801",
        "12026865",
        "1a120a100a0b677270632d737461747573120130",
        "1a00",
        "30808004",
        "110900000000000000",
    ];

    fn header(name: &str, value: &[u8]) -> CallHeader {
        CallHeader { name: name.to_owned().into(), value: value.to_vec().into() }
    }

    fn headers_map(pairs: &[(&str, &[u8])]) -> HeaderMap {
        map(pairs.iter().map(|(name, value)| header(name, value)).collect()).expect("good headers")
    }

    fn request(uri: &'static str, headers: HeaderMap) -> Request<()> {
        let mut request = Request::new(());
        (*request.uri_mut(), *request.headers_mut()) = (Uri::from_static(uri), headers);
        request
    }

    fn joined(parts: &FrameParts) -> Bytes {
        Bytes::from(parts.concat())
    }

    #[test]
    fn prost_decodes_hand_encoded_frames() {
        let long = vec![b'x'; 300];
        let headers = headers_map(&[("a", b"1"), ("b-bin", &long), ("a", b"2")]);
        let caller = Caller::node("n1");
        let request = request("http://shop.example/t.Echo/Unary", headers.clone());
        let body = [Bytes::from(vec![7; 2_000]), Bytes::from_static(b"end")];
        let parts = whole_call(InstanceId(300), &caller, &request, Some(Duration::from_millis(2)), 9, body.iter());
        assert_eq!(parts[1].as_ptr(), body[0].as_ptr(), "the body is not copied");
        let mut head = CallHead::decode(joined(&parts)).expect("readable");
        assert_eq!((head.instance, head.timeout_us, head.call), (300, 2_000, 9));
        assert_eq!(head.body, body.concat());
        assert_eq!(Caller::from_wire(head.caller.take()), caller);
        let read: Request<()> = request_of(&mut head).expect("good");
        assert_eq!((read.uri(), read.headers()), (request.uri(), &headers));

        let open = CallOpen::decode(joined(&open(InstanceId(1), &caller, &request, None))).expect("readable");
        let Some(call_open::Open::Head(head)) = open.open else { panic!("{open:?}") };
        assert_eq!((head.timeout_us, head.headers.len()), (0, 3));

        let mut answer = Response::new(());
        *answer.headers_mut() = headers.clone();
        let trailers_map = headers_map(&[("grpc-status", b"0")]);
        let answered =
            CallAnswer::decode(joined(&whole_answer(&answer, &body, Some(&trailers_map)))).expect("readable");
        let Some(call_answer::Answer::Whole(CallWhole { status, headers: heads, trailers: trails, data: whole })) =
            answered.answer
        else {
            panic!("it is whole")
        };
        assert_eq!((status, map(heads), trailers_of(trails)), (200, Ok(headers), Ok(trailers_map.clone())));
        assert_eq!(whole, body.concat());

        let read = |parts: FrameParts| CallFrame::decode(joined(&parts)).expect("readable").frame.expect("there");
        let call_frame::Frame::Response(CallResponseHead { status, headers, end: is_all }) =
            read(response(&answer, true))
        else {
            panic!("a response")
        };
        assert_eq!((status, headers.len(), is_all), (200, 3, true));
        assert_eq!(read(data(body[0].clone())), call_frame::Frame::Data(body[0].clone()));
        let wanted = CallTrailers { trailers: vec![header("grpc-status", b"0")] };
        assert_eq!(read(trailers(&trailers_map)), call_frame::Frame::Trailers(wanted));
        assert_eq!(read(end()), call_frame::Frame::Trailers(CallTrailers::default()));
    }

    /// The encoding must not change, because nodes of other versions read it.
    #[test]
    fn frame_encoding_is_stable() {
        let headers = headers_map(&[("content-type", b"application/grpc"), ("a-bin", b"AAEC"), ("a-bin", b"")]);
        let trailers_map = headers_map(&[("grpc-status", b"0")]);
        let node = Caller::node("n1");
        let anonymous = Caller::anonymous();
        let call = request("http://shop.example/t.Echo/Unary?a=b", headers.clone());
        let bare = request("/t.Echo/Unary", HeaderMap::new());
        let body = [Bytes::from_static(b"he"), Bytes::from_static(b"llo")];
        let mut head = Response::new(());
        *head.headers_mut() = headers;
        let CallError::Failed(failed) = CallError::home_unavailable("gone") else { panic!("expected a proxy failure") };
        let frames = [
            whole_call(InstanceId(300), &node, &call, Some(Duration::from_millis(2)), 9, body.iter()),
            whole_call(InstanceId(1), &anonymous, &bare, None, 1, [].iter()),
            open(InstanceId(300), &node, &call, Some(Duration::ZERO)),
            whole_answer(&head, &body, Some(&trailers_map)),
            whole_answer(&Response::new(()), &[], None::<&HeaderMap>),
            answer(call_answer::Answer::Failure(failure(failed))),
            answer(call_answer::Answer::Reset(8)),
            answer(call_answer::Answer::Continued(9)),
            response(&head, false),
            response(&Response::new(()), true),
            data(body[0].clone()),
            trailers(&trailers_map),
            end(),
            frame(call_frame::Frame::Credit(65_536)),
            continued(9),
        ];
        let hex = |parts: &FrameParts| parts.concat().iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        let frames: Vec<String> = frames.iter().map(hex).collect();
        assert_eq!(frames, GOLDEN);
    }

    #[test]
    fn reads_status_from_headers_or_trailers() {
        let answer = |status: u16, headers| {
            let mut answer = Response::new(());
            *answer.status_mut() = StatusCode::from_u16(status).expect("a status");
            *answer.headers_mut() = headers_map(headers);
            answer.response_status().map(ResponseStatus::label)
        };
        assert_eq!(answer(200, &[]), None, "the status is in the trailers");
        assert_eq!(answer(200, &[("grpc-status", b"5")]), Some("NOT_FOUND"));
        assert_eq!([answer(404, &[]), answer(503, &[])], [Some("HTTP_4XX"), Some("HTTP_5XX")]);
        let trailers =
            [&b"0"[..], b"13", b"99"].map(|status| headers_map(&[("grpc-status", status)]).response_status());
        assert_eq!(trailers, [0, 13, 2].map(|code| Some(ResponseStatus::Grpc(code))));
    }

    #[test]
    fn rejects_invalid_headers_statuses_and_paths() {
        let trailers_of = trailers_of::<HeaderMap>;
        assert!(trailers_of(vec![header("No Name", b"1")]).is_err());
        assert!(trailers_of(vec![header("a", b"1\n2")]).is_err());
        assert!(trailers_of(vec![header("a", b"1"); HEADERS_MAX + 1]).is_err());
        for status in [99, 70_000] {
            assert!(response_of::<Response<()>>(status, vec![]).is_err());
        }
        for path in ["/a b", "/t.Echo"] {
            let mut head = CallHead { path: path.into(), ..Default::default() };
            assert!(request_of::<Request<()>>(&mut head).is_err());
        }
    }
}
