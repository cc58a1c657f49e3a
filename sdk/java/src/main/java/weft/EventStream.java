package weft;

import java.time.Duration;
import java.util.Iterator;
import java.util.NoSuchElementException;
import java.util.Optional;
import java.util.concurrent.TimeUnit;
import weft.WeftException.RetryClass;

/**
 * A blocking sequence of events that continues across failovers.
 *
 * <p>Iteration ends when the stream is closed, which any thread may do. Reading throws a {@link
 * WeftException} after a permanent error such as {@code UNKNOWN_TOPIC}, or when the thread is
 * interrupted.
 *
 * @param <T> the type of the elements
 */
public abstract class EventStream<T> implements Iterable<T>, AutoCloseable {
  EventStream() {}

  /** Returns the next element, or null after the timeout or at the end. */
  abstract T take(long timeoutNanos) throws InterruptedException;

  abstract void setPaused(boolean isPaused);

  /** Yields no elements until {@link #resume}. For a consumer, see {@link GroupConsumer#pause}. */
  public final void pause() {
    setPaused(true);
  }

  /** Continues after {@link #pause}. */
  public final void resume() {
    setPaused(false);
  }

  /** Returns whether the stream is paused. */
  public abstract boolean isPaused();

  /** Returns whether the stream has no further elements, because it is closed or complete. */
  public abstract boolean isEnded();

  /** Ends the subscription. A consumer first commits its acks. */
  @Override
  public abstract void close();

  /** Returns the next element, or nothing if the timeout passes or the stream has ended. */
  public final Optional<T> poll(Duration timeout) {
    return Optional.ofNullable(read(TimeUnit.NANOSECONDS.convert(timeout)));
  }

  /** Returns an iterator over the elements that have not been read yet. */
  @Override
  public final Iterator<T> iterator() {
    return new Iterator<>() {
      private T next;

      @Override
      public boolean hasNext() {
        next = next == null ? read(Long.MAX_VALUE) : next;
        return next != null;
      }

      @Override
      public T next() {
        if (!hasNext()) {
          throw new NoSuchElementException("the stream has ended");
        }
        T element = next;
        next = null;
        return element;
      }
    };
  }

  private T read(long timeoutNanos) {
    try {
      return take(timeoutNanos);
    } catch (InterruptedException interrupted) {
      throw Errors.interrupted(RetryClass.SAME);
    }
  }
}
