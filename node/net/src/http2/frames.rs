//! Inspects passing HTTP/2 frames for information that the h2 crate does not expose.

/// The size of a frame header: length, type, flags and stream ID. Source: RFC 9113 §4.1.
pub(super) const HEAD_BYTES: usize = 9;
/// Types of frames. Source: RFC 9113 §6.
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const CONTINUATION: u8 = 9;
/// An unassigned frame type, which receivers must ignore (RFC 9113 §5.5).
const UNKNOWN: u8 = 0xff;
/// The flag of a PING acknowledgement. Source: RFC 9113 §6.7.
const ACK: u8 = 1;
/// The size of the client preface. Source: RFC 9113 §3.4.
const PREFACE_BYTES: usize = 24;
/// The window that each connection begins with. Source: RFC 9113 §6.9.2.
const WINDOW_BYTES_START: i64 = 65_535;
/// Settings. Source: RFC 9113 §6.5.2.
const MAX_CONCURRENT_STREAMS: u16 = 3;
const MAX_HEADER_LIST_SIZE: u16 = 6;
/// The highest valid stream ID. Source: RFC 9113 §5.1.1.
const STREAM_MAX: u32 = u32::MAX >> 1;

/// An incremental parser that collects statistics of the frames in one direction.
#[derive(Debug)]
pub(super) struct FrameStats {
    /// RST_STREAM frames.
    pub(super) resets: u64,
    /// The encoded size of the largest header block: a HEADERS frame and its CONTINUATION frames.
    pub(super) largest_block_bytes: usize,
    /// The bytes of DATA frames, including padding, as flow control counts them.
    pub(super) data_bytes: u64,
    /// The total of the connection-level WINDOW_UPDATE frames, which apply to the opposite direction.
    pub(super) window_bytes: u64,
    /// The sender's limits on its peer's concurrent streams and header list size.
    pub(super) streams_max: u32,
    pub(super) header_bytes_max: u32,
    /// The highest stream ID in a HEADERS frame.
    pub(super) highest_stream: u32,
    /// The payload of the first PING after a GOAWAY, which is how h2 starts a graceful shutdown.
    pub(super) shutdown_ping: Option<u64>,
    /// The payload of the latest PING acknowledgement.
    pub(super) ping_ack: Option<u64>,
    has_goaway: bool,
    block_bytes: usize,
    head: [u8; HEAD_BYTES],
    /// The number of bytes of `head` that have been read.
    head_bytes: usize,
    /// The remaining bytes of the current payload.
    payload: usize,
    /// The size of each field to parse from the current payload, or 0 to skip it.
    field_size: u8,
    /// The partly read field, and the number of its bytes that have been read.
    field: u64,
    field_bytes: u8,
}

impl Default for FrameStats {
    fn default() -> FrameStats {
        FrameStats {
            resets: 0,
            largest_block_bytes: 0,
            data_bytes: 0,
            window_bytes: 0,
            streams_max: u32::MAX,
            header_bytes_max: u32::MAX,
            highest_stream: 0,
            shutdown_ping: None,
            ping_ack: None,
            has_goaway: false,
            block_bytes: 0,
            head: [0; HEAD_BYTES],
            head_bytes: 0,
            payload: 0,
            field_size: 0,
            field: 0,
            field_bytes: 0,
        }
    }
}

impl FrameStats {
    /// Creates the parser for a client's frames, which follow its preface.
    pub(super) fn for_client() -> FrameStats {
        FrameStats { payload: PREFACE_BYTES, ..FrameStats::default() }
    }

    /// Parses the next bytes of the connection.
    pub(super) fn read(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            if self.payload > 0 {
                let (passed, rest) = bytes.split_at(self.payload.min(bytes.len()));
                self.payload -= passed.len();
                self.pass(passed);
                bytes = rest;
                continue;
            }
            let taken = (HEAD_BYTES - self.head_bytes).min(bytes.len());
            self.head[self.head_bytes..self.head_bytes + taken].copy_from_slice(&bytes[..taken]);
            self.head_bytes += taken;
            bytes = &bytes[taken..];
            if self.head_bytes == HEAD_BYTES {
                self.head_bytes = 0;
                self.payload = u32::from_be_bytes([0, self.head[0], self.head[1], self.head[2]]) as usize;
                self.begin(self.head[3]);
            }
        }
    }

    /// Returns the remaining bytes of the current frame header if it is incomplete, and otherwise of the payload.
    pub(super) fn left(&self) -> usize {
        if self.head_bytes > 0 { HEAD_BYTES - self.head_bytes } else { self.payload }
    }

    /// Records the start of a frame of type `kind`.
    fn begin(&mut self, kind: u8) {
        let of_connection = self.head[5..] == [0; 4];
        self.field_size = match kind {
            SETTINGS => 6,
            WINDOW_UPDATE if of_connection => 4,
            PING => 8,
            _ => 0,
        };
        (self.field, self.field_bytes) = (0, 0);
        match kind {
            DATA => self.data_bytes += self.payload as u64,
            RST_STREAM => self.resets += 1,
            HEADERS => {
                self.block_bytes = self.payload;
                self.highest_stream = self.highest_stream.max(stream_id(&self.head));
            }
            GOAWAY => self.has_goaway = true,
            CONTINUATION => self.block_bytes += self.payload,
            _ => {}
        }
        self.largest_block_bytes = self.largest_block_bytes.max(self.block_bytes);
    }

    /// Parses part of the current frame's payload.
    fn pass(&mut self, bytes: &[u8]) {
        for byte in bytes {
            if self.field_size == 0 {
                return;
            }
            self.field = self.field << 8 | u64::from(*byte);
            self.field_bytes += 1;
            if self.field_bytes == self.field_size {
                self.take(self.field);
                (self.field, self.field_bytes) = (0, 0);
            }
        }
    }

    /// Records a PING's payload, a WINDOW_UPDATE's increment, or one setting (a 16-bit identifier and a 32-bit value).
    fn take(&mut self, field: u64) {
        let value = field as u32;
        let [_, _, _, kind, flags, ..] = self.head;
        match (kind, (field >> 32) as u16) {
            (PING, _) if flags & ACK != 0 => self.ping_ack = Some(field),
            (PING, _) if self.has_goaway && self.shutdown_ping.is_none() => self.shutdown_ping = Some(field),
            (WINDOW_UPDATE, _) => self.window_bytes += u64::from(value & u32::MAX >> 1),
            (SETTINGS, MAX_CONCURRENT_STREAMS) => self.streams_max = value,
            (SETTINGS, MAX_HEADER_LIST_SIZE) => self.header_bytes_max = value,
            _ => {}
        }
    }
}

fn stream_id(head: &[u8; HEAD_BYTES]) -> u32 {
    let [_, _, _, _, _, id @ ..] = *head;
    u32::from_be_bytes(id) & STREAM_MAX
}

/// Makes the receiver ignore the frame with this `head` if it is a WINDOW_UPDATE for a stream above `last_stream`.
pub(super) fn mask_late_window(head: &mut [u8; HEAD_BYTES], last_stream: u32) {
    if head[3] == WINDOW_UPDATE && stream_id(head) > last_stream {
        head[3] = UNKNOWN;
    }
}

/// Returns the remaining connection window, given the total bytes of `data` sent and of window `updates` received.
pub(super) fn window_left(data: u64, updates: u64) -> i64 {
    WINDOW_BYTES_START + updates as i64 - data as i64
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: u8, payload: &[u8]) -> Vec<u8> {
        frame_on(1, kind, payload)
    }

    fn frame_on(stream: u8, kind: u8, payload: &[u8]) -> Vec<u8> {
        let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
        [&length[1..], &[kind, 0, 0, 0, 0, stream], payload].concat()
    }

    #[test]
    fn parses_frames_in_any_chunking() {
        let headers = [frame(1, &[1; 5]), frame(1, &[1; 20]), frame(9, &[9; 7]), frame(9, &[9; 4]), frame(1, &[1; 9])];
        let others =
            [frame_on(0, 4, &[]), frame(3, &[0; 4]), frame(0, &[3; 300]), frame(3, &[3; 4]), frame(6, &[3; 8])];
        let window = |stream, bytes: u32| frame_on(stream, 8, &bytes.to_be_bytes());
        let windows = [window(0, 70_000), window(1, 9), window(0, 0x8000_0001), frame(0, &[1; 10])];
        let settings = frame_on(0, 4, &[0, 4, 0, 0, 0, 1, 0, 3, 0, 0, 0, 20, 0, 6, 0, 0, 32, 0]);
        let leaves = frame_on(0, 7, &[&[0, 0, 1, 3, 0, 0, 0, 0][..], b"a text of sixteen"].concat());
        let ping = |flags: u8, payload: u64| [&[0, 0, 8, PING, flags, 0, 0, 0, 0][..], &payload.to_be_bytes()].concat();
        let shutdown = [frame_on(5, HEADERS, &[1]), ping(0, 1), leaves, ping(ACK, 2), ping(0, 3)].concat();
        let preface = [vec![b'P'; PREFACE_BYTES], settings, shutdown].concat();
        let frames = [preface, headers.concat(), others.concat(), windows.concat()].concat();
        for size in [1, 2, 7, 9, 10, 64, frames.len()] {
            let mut reader = FrameStats::for_client();
            frames.chunks(size).for_each(|chunk| reader.read(chunk));
            assert_eq!((reader.streams_max, reader.header_bytes_max), (20, 8_192), "in chunks of {size}");
            assert_eq!((reader.data_bytes, reader.window_bytes), (310, 70_001), "in chunks of {size}");
            assert_eq!((reader.resets, reader.largest_block_bytes), (2, 31), "in chunks of {size}");
            assert_eq!((reader.highest_stream, reader.left()), (5, 0), "in chunks of {size}");
            assert_eq!((reader.ping_ack, reader.shutdown_ping), (Some(2), Some(3)), "in chunks of {size}");
        }
    }

    #[test]
    fn fuzz_http2_frames() {
        let settings = frame_on(0, 4, &[0, 3, 0, 0, 0, 20, 0, 6, 0, 0, 32, 0]);
        let seeds = [[settings, frame(1, &[1; 20]), frame(9, &[9; 4]), frame(0, &[1; 10]), frame(3, &[0; 4])].concat()];
        weft_fuzz::run(&seeds, |input| {
            let mut whole = FrameStats::default();
            let mut cut = FrameStats::default();
            whole.read(input);
            input.chunks(3).for_each(|chunk| cut.read(chunk));
            assert_eq!((whole.data_bytes, whole.resets), (cut.data_bytes, cut.resets), "chunking must not matter");
        });
    }
}
