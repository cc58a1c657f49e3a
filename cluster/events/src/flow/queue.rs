//! The M/M/c queue: arrivals at random, service times distributed exponentially, `c` servers and one queue.

/// The largest number of servers that the model considers.
pub const SERVERS_MAX: u32 = 100_000;

/// A queue in its steady state, which exists only if the arrival rate is below the total service rate.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Queue {
    /// lambda.
    arrivals_per_s: f64,
    /// mu, of one server.
    served_per_s: f64,
    servers: u32,
    /// Erlang C.
    waits: f64,
}

impl Queue {
    /// `service_s`: the mean time that a server spends on an event, in seconds.
    ///
    /// Returns `None` without servers or a service time, and if the arrival rate reaches the total service rate,
    /// because the queue then grows without limit.
    pub fn new(arrivals_per_s: f64, service_s: f64, servers: u32) -> Option<Queue> {
        let is_known = arrivals_per_s >= 0.0 && service_s > 0.0 && service_s.is_finite();
        let load = arrivals_per_s * service_s;
        if !is_known || !(1..=SERVERS_MAX).contains(&servers) || load >= f64::from(servers) {
            return None;
        }
        let waits = erlang_c(load, servers);
        Some(Queue { arrivals_per_s, served_per_s: service_s.recip(), servers, waits })
    }

    /// Returns the queue whose mean response time is `response_s` seconds, for when the service time is unknown.
    ///
    /// Returns `None` without servers or a response time.
    pub fn responding_in(arrivals_per_s: f64, response_s: f64, servers: u32) -> Option<Queue> {
        // Bisection: the response time grows with the service time, and is never below it.
        let mut low = 0.0;
        let mut high = response_s;
        for _ in 0..60 {
            let middle = f64::midpoint(low, high);
            let queue = Queue::new(arrivals_per_s, middle, servers);
            if queue.is_some_and(|queue| queue.response_s() <= response_s) { low = middle } else { high = middle }
        }
        Queue::new(arrivals_per_s, low, servers)
    }

    /// 1 / mu: the mean time that a server spends on an event, in seconds.
    pub fn service_s(&self) -> f64 {
        self.served_per_s.recip()
    }

    /// rho = lambda / (c mu): the share of their time that servers work.
    pub fn utilisation(&self) -> f64 {
        self.arrivals_per_s / (f64::from(self.servers) * self.served_per_s)
    }

    /// How likely an event is to wait at all (Erlang C).
    pub fn waiting_probability(&self) -> f64 {
        self.waits
    }

    /// The mean time until an event's service begins, in seconds: C / (c mu - lambda).
    pub fn wait_s(&self) -> f64 {
        self.waits / self.spare()
    }

    /// The mean time until an event is handled, in seconds.
    pub fn response_s(&self) -> f64 {
        self.wait_s() + self.served_per_s.recip()
    }

    /// The mean number of events that wait (Little's law).
    pub fn waiting(&self) -> f64 {
        self.arrivals_per_s * self.wait_s()
    }

    /// The time within which a share of events (0.99 for the 99th percentile) is handled, in seconds.
    pub fn response_within_s(&self, share: f64) -> f64 {
        let later = 1.0 - share.clamp(0.0, 1.0 - f64::EPSILON);
        let mut low = 0.0;
        let mut high = self.response_s();
        while self.later_than(high) > later {
            (low, high) = (high, high * 2.0);
        }
        // 60 halvings exhaust the precision of a float.
        for _ in 0..60 {
            let middle = f64::midpoint(low, high);
            if self.later_than(middle) > later { low = middle } else { high = middle }
        }
        high
    }

    /// The fewest servers with which a share of events is handled within `response_s` seconds. `None`: the service alone takes too
    /// long, or it would be more than [`SERVERS_MAX`].
    pub fn servers_for(arrivals_per_s: f64, service_s: f64, share: f64, response_s: f64) -> Option<u32> {
        let is_enough = |servers: &u32| {
            Queue::new(arrivals_per_s, service_s, *servers)
                .is_some_and(|queue| queue.response_within_s(share) <= response_s)
        };
        // More servers are never slower, so double the count until it suffices, then bisect.
        let mut enough = 1;
        while !is_enough(&enough) {
            enough = (enough < SERVERS_MAX).then(|| (enough * 2).min(SERVERS_MAX))?;
        }
        let mut too_few = enough / 2;
        while enough - too_few > 1 {
            let middle = too_few.midpoint(enough);
            if is_enough(&middle) { enough = middle } else { too_few = middle }
        }
        Some(enough)
    }

    /// Returns the spare capacity, in events per second.
    fn spare(&self) -> f64 {
        f64::from(self.servers) * self.served_per_s - self.arrivals_per_s
    }

    /// How likely an event's response takes longer than `time_s`: the sum of its wait and its service.
    fn later_than(&self, time_s: f64) -> f64 {
        let in_service = (-self.served_per_s * time_s).exp();
        let difference = self.spare() - self.served_per_s;
        // If both rates are equal, the general term is 0 / 0.
        let waited = match difference.abs() < 1e-9 * self.served_per_s {
            true => self.served_per_s * time_s,
            false => -self.served_per_s * (-difference * time_s).exp_m1() / difference,
        };
        in_service * (1.0 + self.waits * waited)
    }
}

/// Returns the probability that an arrival finds all servers busy. Uses the Erlang B recursion, which cannot overflow.
/// `load` is lambda / mu.
fn erlang_c(load: f64, servers: u32) -> f64 {
    let blocked = (1..=servers).fold(1.0, |blocked, server| load * blocked / (f64::from(server) + load * blocked));
    let utilisation = load / f64::from(servers);
    blocked / (1.0 - utilisation * (1.0 - blocked))
}
