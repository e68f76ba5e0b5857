//! The workload of a run.

use std::rc::Rc;

use crate::random::Random;
use crate::world::{Plan, World};

pub(crate) fn expected() -> Vec<String> {
    Vec::new()
}

pub(crate) struct Workload;

impl Workload {
    pub(crate) fn draw(_: &mut Random, _: &mut Plan) -> Rc<Self> {
        Rc::new(Workload)
    }
    pub(crate) async fn prepare(self: &Rc<Self>, _: &World) {}
    pub(crate) async fn run(self: &Rc<Self>, _: &World) {}
    pub(crate) async fn verify(self: &Rc<Self>, _: &World) {}
}
