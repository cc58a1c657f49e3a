//! The event lifecycle as a Markov chain: the mean time in each state, and the transition probabilities.

use maud::{Html, html};
use weft_proto::v1::{EventsWay, GroupFlow};

use super::{percent, time};

/// The probability of each transition, given that an event is in the transition's source state.
struct Transitions {
    expires: f64,
    consumed: f64,
    parked: f64,
    returns: f64,
}

impl Transitions {
    /// Derives the probabilities from the shares of the final states and the mean number of deliveries. An event waits
    /// before each delivery, and once more if it expires.
    fn of(way: &EventsWay) -> Transitions {
        let share = |part: f64, all: f64| if all > 0.0 { (part / all).clamp(0.0, 1.0) } else { 0.0 };
        let ended = way.consumed + way.parked;
        Transitions {
            expires: share(way.expired, way.deliveries + way.expired),
            consumed: share(way.consumed, way.deliveries),
            parked: share(way.parked, way.deliveries),
            returns: share(way.deliveries - ended, way.deliveries),
        }
    }
}

const WIDTH: u32 = 130;
const HEIGHT: u32 = 46;

/// Renders the chain as a diagram and as a table.
pub(super) fn render(flow: &GroupFlow) -> Html {
    let Some(way) = &flow.way else { return html! { p { "No event has reached a final state recently." } } };
    let Transitions { expires, consumed, parked, returns } = Transitions::of(way);
    let transport = time(way.transport_ms);
    let wait = time(flow.wait_ms);
    let work = time(flow.service_ms);
    let rows = [
        ("generated", &transport, format!("stored {}", percent(1.0))),
        ("stored", &wait, format!("handled {}, expired {}", percent(1.0 - expires), percent(expires))),
        (
            "handled",
            &work,
            format!("consumed {}, parked {}, requeued {}", percent(consumed), percent(parked), percent(returns)),
        ),
    ];
    html! {
        div.scroll role="region" aria-label="Event lifecycle" tabindex="0" {
            svg.chain width="790" height="210" viewBox="0 0 790 210" role="img" aria-label="Event lifecycle; the table below has the same data" {
                (step((130, 73), (220, 73), (175, 64), &percent(1.0)))
                (step((350, 73), (440, 73), (395, 64), &percent(1.0 - expires)))
                (step((570, 73), (660, 73), (615, 64), &percent(consumed)))
                (step((570, 84), (660, 128), (640, 104), &percent(parked)))
                (step((285, 96), (660, 186), (440, 152), &percent(expires)))
                path.edge d="M505 50C505 10 285 10 285 50" {}
                path.head d="M285 50l-4 -8h8z" {}
                text x="395" y="14" text-anchor="middle" { (percent(returns)) }
                (state_box((0, 50), "generated", &transport))
                (state_box((220, 50), "stored", &wait))
                (state_box((440, 50), "handled", &work))
                (state_box((660, 50), "consumed", ""))
                (state_box((660, 106), "parked", ""))
                (state_box((660, 162), "expired", ""))
            }
            table {
                thead { tr { th scope="col" { "step" } th.n scope="col" { "mean time" } th scope="col" { "next state" } } }
                tbody { @for (name, takes, next) in rows { tr { th scope="row" { (name) } td.n { (takes) } td { (next) } } } }
            }
        }
        p {
            (percent(way.consumed)) " of events are consumed, " (percent(way.parked)) " are parked and " (percent(way.expired)) " expire. On average, an event is delivered "
            (format!("{:.2}", way.deliveries)) " times and takes " (time(way.time_ms)) " in total."
        }
    }
}

/// Draws a state with its name and the mean time that events spend in it.
fn state_box((x, y): (u32, u32), name: &str, takes: &str) -> Html {
    let middle = x + WIDTH / 2;
    html! {
        rect x=(x) y=(y) width=(WIDTH) height=(HEIGHT) rx="6" {}
        text x=(middle) y=(y + if takes.is_empty() { 28 } else { 20 }) text-anchor="middle" { (name) }
        text.kind x=(middle) y=(y + 37) text-anchor="middle" { (takes) }
    }
}

/// Draws a transition as an arrow labelled with its probability.
fn step(from: (u32, u32), to: (u32, u32), text: (u32, u32), share: &str) -> Html {
    html! {
        path.edge d=(format!("M{} {}L{} {}", from.0, from.1, to.0 - 6, to.1)) {}
        path.head d=(format!("M{} {}l-8 -4v8z", to.0, to.1)) {}
        text x=(text.0) y=(text.1) text-anchor="middle" { (share) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn derives_transitions_from_final_states() {
        // Of 100 waits, 10 expire. Of 90 deliveries, 72 are consumed, 9 parked and 9 requeued. That makes 91 events in
        // total.
        let way = EventsWay {
            consumed: 72.0 / 91.0,
            parked: 9.0 / 91.0,
            expired: 10.0 / 91.0,
            deliveries: 90.0 / 91.0,
            ..EventsWay::default()
        };
        let steps = Transitions::of(&way);
        for (share, wanted) in [(steps.expires, 0.1), (steps.consumed, 0.8), (steps.parked, 0.1), (steps.returns, 0.1)]
        {
            assert!((share - wanted).abs() < 1e-9, "{share} is not {wanted}");
        }
    }
}
