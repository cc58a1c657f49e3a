//! Tests of route templates, their limits, and the problems that name them.

use weft_cluster_registry::policy::CallTarget;
use weft_common::rng::mix;
use weft_proto::v1::Policy;

use super::*;
use crate::call_stats::routes::FAILING_RESERVE;

/// An HTTP service's table, with the sums that its metrics would have.
struct Site {
    table: RouteTable,
    clock: WindowClock,
    now_ms: u64,
    exported: BTreeMap<String, u32>,
}

impl Site {
    fn new(learns: bool) -> Site {
        let mut table = RouteTable::new(learns);
        table.configure(&ServiceRecord {
            grpc_services: ["http:shop", "http://*/shop2", "http://shop.example"].map(String::from).into(),
            policies: vec![Policy { method: "/users/me".into(), ..Policy::default() }],
            ..ServiceRecord::default()
        });
        Site { table, clock: WindowClock::default(), now_ms: 0, exported: BTreeMap::new() }
    }

    fn call(&mut self, request: &str, status: u16, times: usize) {
        let (method, path) = request.split_once(' ').unwrap();
        let result = if status >= 500 { CallResult::Failure } else { CallResult::Success };
        let outcome = RouteOutcome { result, latency_us: 700, is_accepted: status != 404 };
        for _ in 0..times {
            self.table.record(&CallTarget { service: "http:shop", method, path }, outcome);
        }
    }

    /// Lets a second pass, and returns the calls of the last minute.
    fn routes(&mut self) -> BTreeMap<String, u64> {
        self.now_ms += 1_000;
        for (route, sample) in self.table.drain(&self.clock, self.now_ms).samples {
            assert!(self.table.contains(&route), "the series of {route} would never be removed");
            *self.exported.entry(route).or_default() += sample.successes + sample.failures;
        }
        self.clock.advance(self.now_ms);
        let counts = self.table.counts(self.clock.span(self.now_ms, WINDOW_MS_MAX), true);
        counts.into_iter().map(|(name, counts)| (name, counts.successes + counts.failures)).collect()
    }
}

/// Returns a distinct text that reads like a word.
fn word(number: usize) -> String {
    format!("{number:04}").bytes().flat_map(|digit| [char::from(digit - b'0' + b'k'), 'a']).collect()
}

#[test]
fn a_template_has_no_ids_or_secrets() {
    for (request, learned, configured) in [
        ("GET /", "GET /", "GET /"),
        ("GET /api/v1/orders/17/line-items/?token=x", "GET /api/v1/orders/*/line-items", "GET /"),
        ("GET /orders/3f2b8c1e-9d4a-4e6f-8a7b-1c2d3e4f5a6b", "GET /orders/*", "GET /"),
        ("GET /product/OLJCESPCAZ", "GET /product/*", "GET /"),
        ("GET /l/xKqPzRtw", "GET /l/*", "GET /"),
        ("GET /l/qzkxwvbnrt", "GET /l/*", "GET /"),
        ("POST /api/hello.world", "POST /api/hello.world", "POST /"),
        ("GET /getUserById;jsessionid=abc", "GET /getUserById", "GET /"),
        ("GET /healthcheck", "GET /healthcheck", "GET /"),
        ("GET /shop2/ann@shop.example", "GET /shop2/*", "GET /shop2"),
        ("GET /shop2/é%22/../cart", "GET /shop2/*/*/cart", "GET /shop2"),
        ("GET /users/alice/orders", "GET /users/*/orders", "GET /"),
        ("GET /users/me", "GET /users/me", "GET /users/me"),
        ("GET /password-reset/correct-horse", "GET /password-reset/*", "GET /"),
        ("GET /a/b/c/d/e/f/g/h", "GET /a/b/c/d/e/f/**", "GET /"),
        ("XYZZY //cart", "OTHER /cart", "OTHER /"),
    ] {
        for (learns, expected) in [(true, learned), (false, configured)] {
            let mut site = Site::new(learns);
            site.call(request, 200, 3);
            assert_eq!(site.routes(), [(expected.to_owned(), 3)].into(), "{request}");
        }
    }
}

#[test]
fn a_rare_route_is_named_at_its_third_call_with_all_its_calls() {
    let mut site = Site::new(true);
    for expected in [("GET /**", 1), ("GET /**", 2), ("GET /cart", 3)] {
        site.call("GET /cart", 200, 1);
        assert_eq!(site.routes(), [(expected.0.to_owned(), expected.1)].into());
    }
    site.call("GET /cart", 404, 1);
    assert_eq!(site.routes()["GET /cart"], 4);
}

#[test]
fn a_scan_adds_no_routes_and_hides_none() {
    for (status, repeats) in [(404, 5), (200, 1)] {
        let mut site = Site::new(true);
        for number in 0..2_000 {
            site.call(&format!("GET /{}/.env", word(number)), status, repeats);
            site.call("GET /cart", 200, usize::from(number >= 1_000));
            if number % 200 == 0 {
                site.routes();
            }
        }
        assert_eq!(Vec::from_iter(site.routes().keys()), ["GET /**", "GET /cart"]);
        assert_eq!(site.exported.len(), 2);
    }
}

#[test]
fn many_words_in_one_position_become_a_parameter_unless_they_are_resources() {
    let mut site = Site::new(true);
    for number in 0..40 {
        site.call(&format!("GET /api/articles/{}/comments", word(number)), 200, 3);
        site.call(&format!("GET /api/{}", word(number)), 200, 3);
        site.routes();
    }
    let routes = site.routes();
    assert_eq!((routes.len(), routes["GET /api/articles/*/comments"]), (41, 120));
}

#[test]
fn a_full_table_admits_failing_routes_and_replaces_idle_ones() {
    let mut site = Site::new(true);
    for number in 0..NAMES_MAX + 5 {
        site.call(&format!("GET /{}", word(number)), 200, 3);
        if number % 10 == 0 {
            site.routes();
        }
    }
    site.call("GET /zone", 500, 5);
    let routes = site.routes();
    assert_eq!((routes[OTHER_NAME], routes["GET /zone"]), (15, 5));
    for _ in 0..80 {
        site.call("GET /new", 200, 3);
        site.routes();
    }
    assert!(site.table.contains("GET /new"));
}

#[test]
fn any_requests_are_counted_once_in_a_bounded_number_of_routes() {
    for seed in 0..8 {
        let mut site = Site::new(true);
        let mut random = (seed << 32..).map(|number| mix(number) as usize);
        let mut below = |bound: usize| random.next().unwrap() % bound;
        for call in 0..3_000 {
            let mut request = ["GET ", "PUT ", "X "][below(3)].to_owned();
            for _ in 0..below(2 + seed as usize) {
                let word = word(below(40));
                request.extend(["/", [&word, &word, "api", "7", "", "**", "é", "shop2"][below(8)]]);
            }
            site.call(&request, [200, 404, 500][below(3)], 2);
            if call % 100 == 0 {
                assert!(site.routes().len() <= NAMES_MAX + FAILING_RESERVE + 1, "seed {seed}");
            }
        }
        assert_eq!(
            (site.routes().values().sum::<u64>(), site.exported.values().sum::<u32>()),
            (6_000, 6_000),
            "seed {seed}"
        );
    }
}

#[test]
fn a_problem_names_the_route_or_the_instance_that_explains_it() {
    // The successes and failures of two routes, and of two instances.
    for (routes, instances, expected) in [
        ([(80, 0), (0, 20)], [(40, 10), (40, 10)], "20% of calls fail; route Pay is failing (100%)"),
        ([(50, 0), (0, 50)], [(50, 0), (0, 50)], "50% of calls fail; route Pay is failing (100%)"),
        ([(990, 0), (5, 5)], [(500, 2), (495, 3)], "route Pay is failing (50%)"),
        ([(25, 25), (25, 25)], [(50, 0), (0, 50)], "50% of calls fail; 1 instance is failing"),
        (
            [(60, 0), (20, 20)],
            [(50, 0), (30, 20)],
            "20% of calls fail; route Pay is failing (50%); 1 instance is failing",
        ),
        ([(0, 50), (0, 50)], [(0, 0), (0, 0)], "100% of calls fail"),
    ] {
        let instances = (1..).zip(instances.map(|(good, bad)| counts(good, bad))).collect();
        let mut response = response(counts(routes[0].0 + routes[1].0, routes[0].1 + routes[1].1), instances);
        let routes = routes.map(|(good, bad)| counts(good, bad).unwrap());
        response.services[0].routes = ["Get", "Pay"].map(String::from).into_iter().zip(routes).collect();
        assert_eq!(problems(&report_of(vec![response], false, ""))[0].problem, expected);
    }
}
