//! The window of an upload's in-flight events. The partition accepts each sequence number once and in order, so even if responses are
//! lost, the stored events are a prefix of those sent.

use std::collections::VecDeque;

use bytes::Bytes;

use super::hash::Hash;
use super::progress::Mark;

/// Maximum number of events in flight. Each event is its own batch, and a partition remembers only this many batches
/// per producer to recognize retries.
const EVENTS_MAX: usize = weft_cluster_events::forward::IN_FLIGHT_MAX;

/// The prefix of a file that is known to be stored.
#[derive(Clone, Default)]
pub(super) struct StoredPrefix {
    pub(super) mark: Mark,
    pub(super) chunks: u64,
    /// The hash of the prefix.
    pub(super) hash: Hash,
}

/// Decides which events to send and to retry. `R` is a reservation that each event holds until it is stored.
pub(super) struct Window<R> {
    stored: StoredPrefix,
    /// The log offset of the last stored event.
    offset: u64,
    /// The events after the last stored one, in sequence order.
    events: VecDeque<Queued<R>>,
    /// The sequence number of the next event.
    next: u64,
    in_flight: usize,
    /// Set after a failure. Sending pauses until nothing is in flight, and then restarts at the first failed event.
    broken: bool,
}

/// A part of the file.
pub(super) struct Chunk {
    /// The file position at which the chunk ends, exclusive.
    pub(super) end: u64,
    /// The hash of the file up to `end`.
    pub(super) hash: Hash,
}

struct Queued<R> {
    packed: Bytes,
    /// `None` for a progress event.
    chunk: Option<Chunk>,
    state: State,
    _reservation: R,
}

#[derive(Clone, Copy, PartialEq)]
enum State {
    Waiting,
    Sent,
    /// Stored at this log offset.
    Stored(u64),
}

impl<R> Window<R> {
    /// Creates an empty window whose first event gets sequence number 0.
    pub(super) fn new() -> Window<R> {
        let stored = StoredPrefix::default();
        let events = VecDeque::new();
        Window { stored, offset: 0, events, next: 0, in_flight: 0, broken: false }
    }

    /// Continues after a prefix that earlier writers stored. The window must be empty.
    pub(super) fn resume_from(&mut self, stored: StoredPrefix) {
        assert!(self.is_empty(), "cannot change the stored prefix while events are in flight");
        self.stored = stored;
    }

    pub(super) fn stored(&self) -> &StoredPrefix {
        &self.stored
    }

    /// Returns the log offset of the last stored event.
    pub(super) fn offset(&self) -> u64 {
        self.offset
    }

    /// Returns the length of the file so far, including chunks that are not stored yet.
    pub(super) fn bytes(&self) -> u64 {
        let last = self.events.iter().rev().find_map(|event| event.chunk.as_ref());
        last.map_or(self.stored.mark.bytes, |chunk| chunk.end)
    }

    /// Whether all pushed events are stored.
    pub(super) fn is_empty(&self) -> bool {
        self.events.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.events.len() >= EVENTS_MAX
    }

    /// Returns the sequence number of the first event that is not known to be stored.
    pub(super) fn first(&self) -> u64 {
        self.next - self.events.len() as u64
    }

    /// Returns the sequence number with which the next event must be packed.
    pub(super) fn next(&self) -> u64 {
        self.next
    }

    /// Queues the next event. The window must not be full.
    pub(super) fn push(&mut self, packed: Bytes, chunk: Option<Chunk>, reservation: R) {
        assert!(!self.is_full(), "pushed to a full window");
        self.events.push_back(Queued { packed, chunk, state: State::Waiting, _reservation: reservation });
        self.next += 1;
    }

    /// Returns the next event that may be sent, with its sequence number, and marks it as in flight.
    pub(super) fn send(&mut self) -> Option<(u64, Bytes)> {
        if self.broken && self.in_flight > 0 {
            return None;
        }
        self.broken = false;
        let index = self.events.iter().position(|event| event.state == State::Waiting)?;
        self.events[index].state = State::Sent;
        self.in_flight += 1;
        Some((self.first() + index as u64, self.events[index].packed.clone()))
    }

    /// Records the result for sequence `number`: the event's log offset, or `None` if it is not known to be stored.
    pub(super) fn record_result(&mut self, number: u64, offset: Option<u64>) {
        assert!(self.in_flight > 0 && number >= self.first(), "each event that was sent has exactly one result");
        self.in_flight -= 1;
        self.broken |= offset.is_none();
        let index = (number - self.first()) as usize;
        self.events[index].state = offset.map_or(State::Waiting, State::Stored);
        while let Some(State::Stored(offset)) = self.events.front().map(|event| event.state) {
            self.offset = offset;
            if let Some(Chunk { end, hash }) = self.events.pop_front().and_then(|event| event.chunk) {
                let mark = Mark { bytes: end, offset: offset + 1 };
                self.stored = StoredPrefix { mark, chunks: self.stored.chunks + 1, hash };
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE_BYTES: usize = 100;

    /// An event in flight: its writer's epoch, its sequence number and its payload.
    type Message = (u32, u64, Bytes);

    /// A model partition. It stores each sequence number of the newest writer once and in order, and rejects older
    /// writers.
    #[derive(Default)]
    struct Log {
        events: Vec<Bytes>,
        writer: u32,
        /// The log offsets of the newest writer's events, by sequence number.
        offsets: Vec<u64>,
    }

    impl Log {
        fn store(&mut self, (writer, number, packed): &Message) -> Option<u64> {
            if *writer > self.writer {
                (self.writer, self.offsets) = (*writer, Vec::new());
            }
            if *writer < self.writer || *number > self.offsets.len() as u64 {
                return None;
            }
            if *number == self.offsets.len() as u64 {
                self.offsets.push(self.events.len() as u64);
                self.events.push(packed.clone());
            }
            Some(self.offsets[*number as usize])
        }

        /// Reassembles the file from the events before offset `end`.
        fn read(&self, end: u64) -> (StoredPrefix, Vec<u8>) {
            let mut stored = StoredPrefix::default();
            let mut file = Vec::new();
            for (packed, offset) in self.events[..end as usize].iter().zip(0..) {
                if let Some((at, data)) = packed.split_first() {
                    stored.add(offset, (*at).into(), &Bytes::copy_from_slice(data));
                    file.extend_from_slice(&data[data.len() - (stored.mark.bytes as usize - file.len())..]);
                }
            }
            (stored, file)
        }
    }

    /// Successive writers resume one upload, each with different file contents.
    struct World {
        log: Log,
        window: Window<()>,
        writer: u32,
        /// The expected file once the current writer finishes.
        file: Vec<u8>,
        in_flight: Vec<Message>,
        /// Events that their writer has stopped waiting for, but that still reach the log.
        late: Vec<Message>,
    }

    impl World {
        fn take_over(&mut self) {
            self.writer += 1;
            self.late.append(&mut self.in_flight);
            self.window = Window::new();
            self.window.push(Bytes::new(), None, ());
            let (number, packed) = self.window.send().expect("the takeover event is queued");
            let offset = self.log.store(&(self.writer, number, packed));
            self.window.record_result(number, offset);
            let (stored, file) = self.log.read(self.window.offset() + 1);
            self.window.resume_from(stored);
            self.file = file;
            self.file.resize(FILE_BYTES, self.writer as u8);
        }

        /// Completes one in-flight event. It is stored, lost or delayed, and the writer may not learn that it was
        /// stored.
        fn complete_one(&mut self, choice: u8) {
            let message = self.in_flight.remove(usize::from(choice / 8) % self.in_flight.len());
            let number = message.1;
            let mut offset = None;
            match choice % 8 {
                0..=3 => offset = self.log.store(&message),
                4 => _ = self.log.store(&message),
                5 => self.late.push(message),
                6 => self.arrive_late(),
                _ => {}
            }
            self.window.record_result(number, offset);
        }

        fn arrive_late(&mut self) {
            for message in std::mem::take(&mut self.late) {
                self.log.store(&message);
            }
        }

        fn fill(&mut self, choice: u8) {
            let at = self.window.bytes() as usize;
            if self.window.is_full() || at == FILE_BYTES {
                return;
            }
            let end = FILE_BYTES.min(at + usize::from(choice % 9));
            if end == at {
                return self.window.push(Bytes::new(), None, ());
            }
            let packed = [&[at as u8][..], &self.file[at..end]].concat();
            let chunk = Chunk { end: end as u64, hash: Hash::default() };
            self.window.push(packed.into(), Some(chunk), ());
        }
    }

    /// Uploads a file while injecting the faults that `choices` encodes, and then finishes without faults.
    fn check(choices: &[u8]) {
        let log = Log::default();
        let window = Window::new();
        let file = Vec::new();
        let mut world = World { log, window, writer: 0, file, in_flight: Vec::new(), late: Vec::new() };
        world.take_over();
        let mut choices = choices.iter().copied().chain(std::iter::repeat(8));
        let mut next = move || choices.next().unwrap_or_default();
        while world.window.bytes() < FILE_BYTES as u64 || !world.window.is_empty() {
            world.fill(next());
            let writer = world.writer;
            world.in_flight.extend(std::iter::from_fn(|| world.window.send()).map(|(number, it)| (writer, number, it)));
            match next() {
                255 => world.take_over(),
                _ if world.in_flight.is_empty() => {}
                choice => world.complete_one(choice),
            }
            let mark = world.window.stored().mark;
            let (_, read) = world.log.read(mark.offset);
            assert_eq!(read, world.file[..mark.bytes as usize], "the reported prefix matches the log");
        }
        world.arrive_late();
        assert_eq!(world.log.read(world.log.events.len() as u64).1, world.file, "late events do not corrupt the file");
    }

    #[test]
    fn fuzz_file_matches_reported_prefix_under_faults() {
        let mixed: Vec<u8> = (0..=255).collect();
        weft_fuzz::run(&[mixed, vec![7; 40], vec![1, 8, 4, 255, 5, 22, 6, 255, 12, 5, 4, 13, 3, 255]], check);
    }
}
