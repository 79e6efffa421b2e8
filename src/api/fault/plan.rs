//! Parses `RATOON_FAULT` and counts how often each point was passed.
//!
//! The format is `POINT[:NTH][=ACTION]`, several separated by commas. The caller executes the
//! actions.

use std::sync::atomic::{AtomicU64, Ordering};

use super::Point;

/// What happens at a point.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Action {
    /// As by kill -9.
    Kill,
    Error,
    /// Delays the step, ms.
    Sleep(u64),
    Panic,
}

/// Run `action` when `point` is passed for the `nth` time, counted from 1.
struct Order {
    point: Point,
    nth: u64,
    action: Action,
    passed: AtomicU64,
}

/// The orders of one process; its threads share them.
pub struct Plan {
    orders: Vec<Order>,
}

impl Plan {
    /// The error is one sentence with a hint.
    pub fn parse(text: &str) -> Result<Plan, String> {
        let orders: Result<Vec<Order>, String> = text.split(',').map(parse_order).collect();
        Ok(Plan { orders: orders? })
    }

    /// Counts that `point` was passed once more. Returns the action of the first order that is now
    /// due.
    pub fn pass(&self, point: Point) -> Option<Action> {
        let orders = self.orders.iter().filter(|order| order.point == point);
        // Every order counts every pass, so no early return here.
        let due: Vec<Action> = orders
            .filter(|order| order.passed.fetch_add(1, Ordering::Relaxed) + 1 == order.nth)
            .map(|order| order.action)
            .collect();
        due.first().copied()
    }
}

fn parse_order(text: &str) -> Result<Order, String> {
    let text = text.trim();
    let (point, action) = text.split_once('=').unwrap_or((text, "kill"));
    let (name, nth) = point.split_once(':').unwrap_or((point, "1"));
    let point = Point::ALL.iter().copied().find(|point| point.name() == name).ok_or_else(|| {
        format!("there is no failpoint {name:?}; `ratoon-faulty --list-faults` lists them")
    })?;
    let nth = nth.parse::<u64>().ok().filter(|nth| *nth > 0);
    let nth = nth.ok_or_else(|| {
        format!("{text:?} has no valid count after the colon: 1 is the first time")
    })?;
    let action = parse_action(action).ok_or_else(|| {
        format!("{text:?} has no valid action: use kill, error, sleep=MILLISECONDS or panic")
    })?;
    if action == Action::Error && !point.can_fail() {
        return Err(format!(
            "nothing can fail at {name}; kill, sleep=MILLISECONDS and panic are possible"
        ));
    }
    Ok(Order { point, nth, action, passed: AtomicU64::new(0) })
}

fn parse_action(text: &str) -> Option<Action> {
    match text {
        "kill" => Some(Action::Kill),
        "error" => Some(Action::Error),
        "panic" => Some(Action::Panic),
        _ => text.strip_prefix("sleep=")?.parse().ok().map(Action::Sleep),
    }
}
