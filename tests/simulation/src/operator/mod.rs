//! The operator of a run.

use std::rc::Rc;

use crate::random::Random;
use crate::world::{Plan, World};

pub(crate) fn expected() -> Vec<String> {
    Vec::new()
}

pub(crate) struct Operator;

impl Operator {
    pub(crate) fn draw(_: &mut Random, _: &mut Plan) -> Rc<Self> {
        Rc::new(Operator)
    }
    pub(crate) async fn prepare(self: &Rc<Self>, _: &World) {}
    pub(crate) async fn run(self: &Rc<Self>, _: &World) {}
    pub(crate) async fn verify(self: &Rc<Self>, _: &World) {}
}
pub(crate) async fn ctl(_: &World, _: usize, _: &[&str]) -> Result<String, String> {
    Err("no commands yet".to_owned())
}
