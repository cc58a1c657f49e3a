//! Writes log lines on a thread of its own, so that a paused disk or a full pipe behind stderr does not stop the process.
//!
//! A thread that logs waits briefly for its line, which is therefore not lost if the process exits next. Once a line is late, no thread
//! waits until the output has caught up.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};

/// How long a thread waits for its line to be written.
const WAIT_MAX: Duration = Duration::from_millis(50);
/// Further lines are dropped while this many bytes wait.
const QUEUE_BYTES_MAX: usize = 4 << 20;

/// The lines on their way to the output. Each call of `write` is one line.
#[derive(Default)]
pub(super) struct LogWriter {
    queue: Mutex<Queue>,
    line_queued: Condvar,
    line_written: Condvar,
}

#[derive(Default)]
struct Queue {
    lines: VecDeque<Vec<u8>>,
    bytes: usize,
    queued_count: u64,
    written_count: u64,
    /// The lines dropped since the last report.
    dropped_count: u64,
    is_late: bool,
}

impl LogWriter {
    /// Starts the thread, which runs until the process exits.
    #[allow(clippy::disallowed_methods, reason = "the log is the process's, and no simulated node has one")]
    pub(super) fn start(output: impl Write + Send + 'static) -> io::Result<Arc<LogWriter>> {
        let writer = Arc::new(LogWriter::default());
        let shared = writer.clone();
        std::thread::Builder::new().name("weft-log".into()).spawn(move || shared.run(output))?;
        Ok(writer)
    }

    fn run(&self, mut output: impl Write) {
        let mut queue = self.queue.lock();
        loop {
            if let Some(line) = queue.lines.pop_front() {
                // A failure cannot be reported anywhere.
                let _ = MutexGuard::unlocked(&mut queue, || output.write_all(&line));
                queue.bytes -= line.len();
                queue.written_count += 1;
                self.line_written.notify_all();
            } else if queue.dropped_count > 0 {
                let lines = std::mem::take(&mut queue.dropped_count);
                MutexGuard::unlocked(&mut queue, || {
                    tracing::warn!(lines, "dropped log lines while stderr was blocked")
                });
            } else {
                queue.is_late = false;
                self.line_queued.wait(&mut queue);
            }
        }
    }
}

impl Write for &LogWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut queue = self.queue.lock();
        if queue.bytes >= QUEUE_BYTES_MAX {
            queue.dropped_count += 1;
            return Ok(line.len());
        }
        queue.lines.push_back(line.to_vec());
        queue.bytes += line.len();
        queue.queued_count += 1;
        self.line_queued.notify_one();

        let number = queue.queued_count;
        let must_wait = |queue: &mut Queue| !queue.is_late && queue.written_count < number;
        self.line_written.wait_while_for(&mut queue, must_wait, WAIT_MAX);
        queue.is_late |= queue.written_count < number;
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    /// An output that blocks until each line is received.
    struct Pipe(mpsc::SyncSender<u8>);

    impl Write for Pipe {
        fn write(&mut self, line: &[u8]) -> io::Result<usize> {
            self.0.send(line[0]).map(|()| line.len()).map_err(io::Error::other)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_blocked_output_blocks_no_thread_and_keeps_the_earliest_lines() {
        let (sender, output) = mpsc::sync_channel(0);
        let writer = LogWriter::start(Pipe(sender)).expect("a thread");
        for number in 0..6 {
            (&*writer).write_all(&vec![number; QUEUE_BYTES_MAX / 4]).expect("it never fails");
        }
        assert_eq!(writer.queue.lock().dropped_count, 2);

        assert_eq!(output.iter().take(4).collect::<Vec<_>>(), [0, 1, 2, 3]);
        (&*writer).write_all(&[9]).expect("it never fails");
        assert_eq!(output.recv(), Ok(9));
    }
}
