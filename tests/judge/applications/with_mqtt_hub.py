"""A hub and its devices behind a load balancer, with Home Assistant's conventions: retained discovery, birth messages and wills.

A gateway stands for Zigbee2MQTT: one connection announces all devices. A recorder with a persistent session is away during the failure.
"""

import json
import queue
from typing import Any

import paho.mqtt.client as mqtt
import stage
from paho.mqtt.enums import CallbackAPIVersion

DEVICES = [f"lamp{number:03}" for number in range(150)]


def client(name: str, clean: bool = True) -> Any:
    made = mqtt.Client(CallbackAPIVersion.VERSION2, name, clean)
    made.username_pw_set("guest", "guest")
    return made


def start(made: Any, port: int) -> None:
    made.connect("127.0.0.1", port)
    made.loop_start()


def stop(made: Any) -> None:
    made.disconnect()
    made.loop_stop()


class Gateway:
    def __init__(self, port: int) -> None:
        self.states, self.commands = dict.fromkeys(DEVICES, "off"), list[str]()
        self.announcements: queue.Queue[Any] = queue.Queue()
        self.client = client("gateway")
        self.client.will_set("zigbee/bridge", "offline", 1, retain=True)
        self.client.on_connect = lambda *_: self.client.subscribe([("homeassistant/status", 1), ("zigbee/+/set", 1)])
        self.client.on_subscribe = lambda *_: self.announce()
        self.client.on_message = self.on_message
        start(self.client, port)

    def announce(self) -> None:
        for name, state in self.states.items():
            self.client.publish(f"homeassistant/light/{name}/config", json.dumps({"state_topic": f"zigbee/{name}"}), 1, retain=True)
            self.client.publish(f"zigbee/{name}", state, 1, retain=True)
        self.announcements.put(self.client.publish("zigbee/bridge", "online", 1, retain=True))

    def await_announcement(self) -> None:
        self.announcements.get(timeout=stage.DEADLINE_S).wait_for_publish(stage.DEADLINE_S)

    def on_message(self, _: Any, __: Any, message: Any) -> None:
        if message.topic == "homeassistant/status":
            return self.announce()
        self.commands.append(name := message.topic.split("/")[1])
        self.states[name] = message.payload.decode()
        self.client.publish(f"zigbee/{name}", message.payload, 1, retain=True)


class Hub:
    def __init__(self, port: int) -> None:
        self.entities, self.states, self.retained = dict[str, str](), dict[str, str](), list[str]()
        self.subacks: queue.Queue[Any] = queue.Queue()
        self.client = client("hub")
        self.client.on_connect = lambda *_: self.client.subscribe([("homeassistant/+/+/config", 0), ("zigbee/bridge", 0), ("hub/marker", 0)])
        self.client.on_subscribe = lambda *given: self.subacks.put(len(given[3]))
        self.client.on_message = self.on_message
        start(self.client, port)
        self.await_subscriptions()

    def on_message(self, _: Any, __: Any, message: Any) -> None:
        self.retained += [message.topic] * message.retain
        if message.topic.endswith("/config"):
            self.entities[message.topic] = json.loads(message.payload)["state_topic"]
        else:
            self.states[message.topic] = message.payload.decode()

    def await_subscriptions(self) -> int:
        """Waits for a SUBACK and its retained messages, and returns its number of codes."""
        count = self.subacks.get(timeout=stage.DEADLINE_S)
        self.client.publish("hub/marker", "")
        stage.until(lambda: self.states.pop("hub/marker", None) is not None, "the retained messages have arrived")
        return count

    def run(self, phase: str, gateway: Gateway) -> None:
        self.client.publish("homeassistant/status", "online")
        gateway.await_announcement()
        stage.until(lambda: len(self.entities) == len(DEVICES), "all devices are discovered")
        self.retained.clear()
        self.client.subscribe([(topic, 0) for topic in self.entities.values()])
        stage.report(f"{phase}: filters of one SUBSCRIBE", self.await_subscriptions())
        stage.report(f"{phase}: retained states", self.retained)
        gateway.commands.clear()
        for name in DEVICES[::-5]:
            self.client.publish(f"zigbee/{name}/set", phase, 1)
        stage.until(lambda: list(self.states.values()).count(phase) == len(DEVICES) // 5, "the lamps have switched")
        stage.report(f"{phase}: commands", gateway.commands)
        stage.report(f"{phase}: states", self.states)


def recorder(count: int) -> list[str]:
    """Connects to the last node until it has `count` commands."""
    made, got, subscribed = client("recorder", clean=False), list[str](), list[object]()
    made.on_connect = lambda *_: made.subscribe("zigbee/+/set", 1)
    made.on_subscribe = lambda *given: subscribed.append(given)
    made.on_message = lambda _, __, message: got.append(f"{message.topic} {message.payload.decode()}")
    start(made, stage.MQTT_PORTS[-1])
    stage.until(lambda: subscribed and len(got) >= count, "the recorder has its backlog")
    stop(made)
    return got


def main() -> None:
    port = stage.balancer(stage.MQTT_PORTS)
    recorder(0)
    (gateway := Gateway(port)).await_announcement()
    hub = Hub(port)
    stage.report("discovered before the birth message", len(hub.entities))
    hub.run("before", gateway)
    stage.await_others()
    stage.await_death()
    gateway.await_announcement()
    hub.await_subscriptions()
    hub.run("after", gateway)
    stage.report("recorded commands", recorder(2 * len(DEVICES) // 5))
    gateway.client.loop_stop()
    gateway.client.socket().close()
    stage.until(lambda: hub.states["zigbee/bridge"] == "offline", "the gateway's will has arrived")
    stop(hub.client)
    stage.report("availability for a new hub", Hub(port).states)


if __name__ == "__main__":
    main()
