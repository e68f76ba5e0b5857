"""Makes and confirms plans over the HTTP API."""

from typing import Any

Plan = dict[str, Any]


def plan_of(api: Any, method: str, path: str, body: object = None) -> Plan:
    answer = api.send(method, f"/api/dry-run{path}", body)
    assert answer.status == 200, (method, path, body, answer)
    plan: Plan = answer.json
    return plan


def confirm(api: Any, plan: Plan, method: str, path: str, body: object = None, *, allow_growth: bool = False) -> Any:
    query = "?allow_growth=true" if allow_growth else ""
    return api.send(method, f"/api{path}{query}", body, **{"X-Leveret-Plan": plan["plan"]})


def said(plan: Plan) -> str:
    return " ".join(sentence["text"] for sentence in plan["summary"])


def effects(plan: Plan) -> set[tuple[str, str, str]]:
    return {(effect["change"], effect["kind"], effect["name"]) for effect in plan["effects"]}


def counts(queues: list[dict[str, Any]]) -> dict[str, int | None]:
    return {queue["name"]: queue.get("messages") for queue in queues}


def publish(api: Any, vhost: str, queue: str, messages: int, payload: str = "early") -> None:
    message = {"properties": {}, "routing_key": queue, "payload": payload, "payload_encoding": "string"}
    for _ in range(messages):
        assert api.post(f"/exchanges/{vhost}/amq.default/publish", message).json == {"routed": True}
