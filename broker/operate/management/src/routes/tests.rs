//! Compares the route table with the access rules in `access_rules.txt`.

use std::collections::BTreeMap;

use super::*;

/// The access that the router checks for a rule. The handler completes `own` and `monitor-vhost`.
fn access_of(rule: &str) -> Access {
    match rule {
        "any" | "own" | "public" => Any,
        "form" => Form,
        "admin" => Admin,
        "monitor" | "monitor-vhost" => Monitor,
        "vhost" => Vhost,
        "vhost-visible" => VhostVisible,
        "policies" => Policies,
        "global-parameters" => GlobalParameters,
        other => panic!("access_rules.txt has the unknown rule `{other}`"),
    }
}

#[test]
fn every_route_has_a_stated_access_rule() {
    let mut stated = BTreeMap::new();
    for line in include_str!("access_rules.txt").lines() {
        let without_comment = line.split('#').next().unwrap();
        match without_comment.split_whitespace().collect::<Vec<_>>()[..] {
            [] => {}
            [rule, methods, path] => {
                for method in methods.split(',') {
                    let earlier = stated.insert((method, path), access_of(rule));
                    assert_eq!(earlier, None, "{method} {path} has two rules");
                }
            }
            _ => panic!("expected `rule METHODS path`: {line}"),
        }
    }
    for route in ROUTES {
        for op in route.ops {
            let (method, path) = (op.method, route.path);
            let rule = stated.remove(&(method, path));
            assert_eq!(rule, Some(op.access), "{method} {path} in access_rules.txt");
        }
    }
    assert!(stated.is_empty(), "rules without a route: {stated:?}");
}
