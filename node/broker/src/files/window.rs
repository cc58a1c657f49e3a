//! The window of an upload's in-flight events. The partition accepts each sequence number once and in order, so even if responses are
//! lost, the stored events are a prefix of those sent.

use std::collections::VecDeque;

use bytes::Bytes;

use super::hash::Hash;
use super::progress::Mark;

/// Events under way: a partition remembers no more of one producer, and owners take no more at once.
const EVENTS_MAX: usize = weft_cluster_events::forward::IN_FLIGHT_MAX;

/// What is stored of a file.
#[derive(Clone, Default)]
pub(super) struct Stored {
    pub(super) mark: Mark,
    pub(super) chunks: u64,
    /// Over its bytes.
    pub(super) hash: Hash,
}

/// Decides what is published, and again. `R`: what an event holds until it is stored.
pub(super) struct Window<R> {
    stored: Stored,
    /// Where the last event is that is stored.
    offset: u64,
    /// What follows it.
    events: VecDeque<Queued<R>>,
    /// The number of the next event.
    next: u64,
    under_way: usize,
    /// One was refused: it and those behind it go again once none is under way.
    broken: bool,
}

/// A part of the file.
pub(super) struct Chunk {
    /// The byte behind its last.
    pub(super) end: u64,
    /// Over the file up to there.
    pub(super) hash: Hash,
}

struct Queued<R> {
    packed: Bytes,
    /// `None`: it says how far the upload is.
    chunk: Option<Chunk>,
    state: State,
    _room: R,
}

#[derive(Clone, Copy, PartialEq)]
enum State {
    Waiting,
    Sent,
    /// At this offset.
    Stored(u64),
}

impl<R> Window<R> {
    /// With nothing in it: the first event has the number 0.
    pub(super) fn new() -> Window<R> {
        let stored = Stored::default();
        let events = VecDeque::new();
        Window { stored, offset: 0, events, next: 0, under_way: 0, broken: false }
    }

    /// Chunks follow what others have stored.
    pub(super) fn go_on(&mut self, stored: Stored) {
        assert!(self.is_empty(), "chunks that are under way follow something else");
        self.stored = stored;
    }

    /// What is stored of the file.
    pub(super) fn stored(&self) -> &Stored {
        &self.stored
    }

    /// Where the last event is that is stored.
    pub(super) fn offset(&self) -> u64 {
        self.offset
    }

    /// Bytes of the file that it was given.
    pub(super) fn bytes(&self) -> u64 {
        let last = self.events.iter().rev().find_map(|event| event.chunk.as_ref());
        last.map_or(self.stored.mark.bytes, |chunk| chunk.end)
    }

    /// Whether all that it was given is stored.
    pub(super) fn is_empty(&self) -> bool {
        self.events.is_empty()
    }

    /// Whether an event must wait.
    pub(super) fn is_full(&self) -> bool {
        self.events.len() >= EVENTS_MAX
    }

    /// The number of the first event that is not known to be stored.
    pub(super) fn first(&self) -> u64 {
        self.next - self.events.len() as u64
    }

    /// The number that the next event is packed with.
    pub(super) fn next(&self) -> u64 {
        self.next
    }

    /// Takes the next event.
    pub(super) fn push(&mut self, packed: Bytes, chunk: Option<Chunk>, room: R) {
        assert!(!self.is_full(), "the upload waits for room");
        self.events.push_back(Queued { packed, chunk, state: State::Waiting, _room: room });
        self.next += 1;
    }

    /// The next event that is to be published now, and its number.
    pub(super) fn send(&mut self) -> Option<(u64, Bytes)> {
        if self.broken && self.under_way > 0 {
            return None;
        }
        self.broken = false;
        let place = self.events.iter().position(|event| event.state == State::Waiting)?;
        self.events[place].state = State::Sent;
        self.under_way += 1;
        Some((self.first() + place as u64, self.events[place].packed.clone()))
    }

    /// The event of this number has its answer: the offset at which it is stored, or `None` if that is not known.
    pub(super) fn answered(&mut self, number: u64, offset: Option<u64>) {
        assert!(self.under_way > 0 && number >= self.first(), "each event that was sent is answered once");
        self.under_way -= 1;
        self.broken |= offset.is_none();
        let place = (number - self.first()) as usize;
        self.events[place].state = offset.map_or(State::Waiting, State::Stored);
        while let Some(State::Stored(offset)) = self.events.front().map(|event| event.state) {
            self.offset = offset;
            if let Some(Chunk { end, hash }) = self.events.pop_front().and_then(|event| event.chunk) {
                let mark = Mark { bytes: end, offset: offset + 1 };
                self.stored = Stored { mark, chunks: self.stored.chunks + 1, hash };
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE_BYTES: usize = 100;

    /// An event on its way: its writer, its number, and what it has of the file.
    type Message = (u32, u64, Bytes);

    /// A partition. Of the newest writer it takes each number once, and in order; of those before it nothing.
    #[derive(Default)]
    struct Log {
        events: Vec<Bytes>,
        writer: u32,
        /// Where its events are.
        taken: Vec<u64>,
    }

    impl Log {
        fn store(&mut self, (writer, number, packed): &Message) -> Option<u64> {
            if *writer > self.writer {
                (self.writer, self.taken) = (*writer, Vec::new());
            }
            if *writer < self.writer || *number > self.taken.len() as u64 {
                return None;
            }
            if *number == self.taken.len() as u64 {
                self.taken.push(self.events.len() as u64);
                self.events.push(packed.clone());
            }
            Some(self.taken[*number as usize])
        }

        /// What readers find before an offset.
        fn read(&self, end: u64) -> (Stored, Vec<u8>) {
            let mut stored = Stored::default();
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

    /// One client after another goes on with an upload, each with bytes of its own.
    struct World {
        log: Log,
        window: Window<()>,
        writer: u32,
        /// What the file is when the writer of now is through.
        file: Vec<u8>,
        under_way: Vec<Message>,
        /// Nobody waits for them any more, and they come all the same.
        late: Vec<Message>,
    }

    impl World {
        fn take_over(&mut self) {
            self.writer += 1;
            self.late.append(&mut self.under_way);
            self.window = Window::new();
            self.window.push(Bytes::new(), None, ());
            let (number, packed) = self.window.send().expect("it says that it writes now");
            let offset = self.log.store(&(self.writer, number, packed));
            self.window.answered(number, offset);
            let (stored, file) = self.log.read(self.window.offset() + 1);
            self.window.go_on(stored);
            self.file = file;
            self.file.resize(FILE_BYTES, self.writer as u8);
        }

        /// One of the events under way has its answer. It may be stored, or not, or later, and whether it is need not be known.
        fn answer(&mut self, choice: u8) {
            let message = self.under_way.remove(usize::from(choice / 8) % self.under_way.len());
            let number = message.1;
            let mut offset = None;
            match choice % 8 {
                0..=3 => offset = self.log.store(&message),
                4 => _ = self.log.store(&message),
                5 => self.late.push(message),
                6 => self.arrive_late(),
                _ => {}
            }
            self.window.answered(number, offset);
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

    /// Sends a file through a log where happens what `choices` say, then what should.
    fn check(choices: &[u8]) {
        let log = Log::default();
        let window = Window::new();
        let file = Vec::new();
        let mut world = World { log, window, writer: 0, file, under_way: Vec::new(), late: Vec::new() };
        world.take_over();
        let mut choices = choices.iter().copied().chain(std::iter::repeat(8));
        let mut next = move || choices.next().unwrap_or_default();
        while world.window.bytes() < FILE_BYTES as u64 || !world.window.is_empty() {
            world.fill(next());
            let writer = world.writer;
            world.under_way.extend(std::iter::from_fn(|| world.window.send()).map(|(number, it)| (writer, number, it)));
            match next() {
                255 => world.take_over(),
                _ if world.under_way.is_empty() => {}
                choice => world.answer(choice),
            }
            let mark = world.window.stored().mark;
            let (_, read) = world.log.read(mark.offset);
            assert_eq!(read, world.file[..mark.bytes as usize], "what is told as stored is what is stored");
        }
        world.arrive_late();
        assert_eq!(world.log.read(world.log.events.len() as u64).1, world.file, "nothing comes between");
    }

    #[test]
    fn fuzz_a_file_is_what_its_writers_were_told_whatever_becomes_of_its_events() {
        let mixed: Vec<u8> = (0..=255).collect();
        weft_fuzz::run(&[mixed, vec![7; 40], vec![1, 8, 4, 255, 5, 22, 6, 255, 12, 5, 4, 13, 3, 255]], check);
    }
}
