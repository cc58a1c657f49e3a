//! Describes the progress of replica moves for operators.

use weft_proto::v1::MoveProgress;

use super::status::counted;

/// Describes moves in one line, such as "2 active, 14 waiting, 950 MiB left, about 4 min".
pub fn describe_moves(moves: &MoveProgress) -> String {
    let mut parts = vec![format!("{} active, {} waiting", moves.active, moves.waiting)];
    if moves.blocked > 0 {
        parts.push(format!("{} blocked", moves.blocked));
    }
    match moves.bytes_left.div_ceil(1 << 20) {
        0 => {}
        mib @ 1..10_240 => parts.push(format!("{mib} MiB left")),
        mib => parts.push(format!("{} GiB left", mib >> 10)),
    }
    match moves.seconds_left {
        0 => {}
        seconds @ 1..120 => parts.push(format!("about {seconds} s")),
        seconds @ 120..7_200 => parts.push(format!("about {} min", seconds / 60)),
        seconds => parts.push(format!("about {} h", seconds / 3_600)),
    }
    parts.join(", ")
}

/// Describes the moves that cannot start, if there are any.
pub(super) fn blockage(moves: MoveProgress) -> Option<String> {
    (moves.blocked > 0).then(|| {
        format!(
            "no node can take a new replica of {}: the suitable nodes are down, or their disks would be over 80% full; add a \
             node or disk space",
            counted(moves.blocked, "shard")
        )
    })
}
