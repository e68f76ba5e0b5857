"""Logins through OpenLDAP's slapd."""


import pytest
from harness.authority import Authority
from harness.directory import GROUPS, LOCKS, ODD, PASSWORD, PATTERN, PEOPLE, USERS, Directory
from harness.federation import until
from harness.logins import certificate_settings, code
from harness.management import q
from harness.page import opened
from playwright.sync_api import expect

LOOKUP = {
    "auth_ldap.dn_lookup_attribute": "cn",
    "auth_ldap.dn_lookup_base": PEOPLE,
    **{f"auth_ldap.{bind}.user_dn": f"cn=service,{PEOPLE}" for bind in ("dn_lookup_bind", "other_bind")},
    **{f"auth_ldap.{bind}.password": PASSWORD for bind in ("dn_lookup_bind", "other_bind")},
}
QUERIES = {
    "auth_ldap.group_lookup_base": GROUPS,
    "auth_ldap.queries.tags": f"""[{{administrator, {{in_group_nested, "cn=admins,{GROUPS}"}}}},
        {{management, {{equals, {{attribute, "${{user_dn}}", "sn"}}, "Staff"}}}}]""",
    "auth_ldap.queries.vhost_access": f"""{{in_group, "cn=vhost-${{vhost}},{GROUPS}"}}""",
    "auth_ldap.queries.resource_access": """{'or', [{match, "${name}", "^${username}-"},
        {for, [{resource, exchange, {exists, "${user_dn}"}}]}]}""",
    "auth_ldap.queries.topic_access": """{equals, "${routing_key}", "${username}"}""",
}


@pytest.fixture
def stopped(tmp_path):
    return Directory(tmp_path)


@pytest.fixture
def directory(stopped):
    with stopped.running():
        yield stopped


@pytest.mark.parametrize("finding", [PATTERN, LOOKUP], ids=["pattern", "lookup"])
def test_groups_decide_tags_virtual_hosts_and_resources(launch, directory, finding):
    with directory.broker(launch, {**finding, **QUERIES}) as node:
        assert [node.login("bob", PASSWORD, vhost) for vhost in ("one", "two", "/")] == [200, 530, 530]
        assert node.login("ann", PASSWORD, "two") == 200
        # This directory takes a name without a password as an anonymous bind.
        assert [node.login("bob", wrong, "one") for wrong in (PASSWORD + "x", "")] == [403, 403]
        ann, bob = (node.api.user(name, PASSWORD) for name in ("ann", "bob"))
        assert ann.get("/whoami").json["tags"] == ["administrator", "management"]
        assert bob.get("/whoami").json["tags"] == ["management"]
        assert [vhost["name"] for vhost in bob.get("/vhosts").json] == ["one"]
        wire = node.open("bob", PASSWORD, "one")
        assert [code(lambda n=n: wire.channel().declare(n)) for n in ("bob-1", "ann-1")] == [200, 403]
        assert [code(lambda k=k: wire.channel().bind("bob-1", "amq.topic", k)) for k in ("bob", "ann")] == [200, 403]
        assert not node.is_leveret or node.backend("ldap")["failed"] == 0


@pytest.mark.leveret_only
def test_missing_entry_grants_no_tag_and_the_spelling_of_a_group_does_not_matter(launch, directory):
    tags = f"""[{{administrator, {{in_group_nested, "cn=admins, {GROUPS}"}}}},
        {{monitoring, {{'not', {{in_group, "cn=missing,{GROUPS}"}}}}}},
        {{policymaker, {{'not', {{in_group_nested, "cn=missing,{GROUPS}"}}}}}},
        {{impersonator, {{'not', {{equals, {{attribute, "cn=missing,{PEOPLE}", "sn"}}, "x"}}}}}}]"""
    with directory.broker(launch, {**PATTERN, **QUERIES, "auth_ldap.queries.tags": tags}) as node:
        assert node.api.user("ann", PASSWORD).get("/whoami").json["tags"] == ["administrator"]


@pytest.mark.leveret_only
@pytest.mark.parametrize("finding", [PATTERN, LOOKUP], ids=["pattern", "lookup"])
def test_user_name_stays_text(launch, directory, finding):
    with directory.broker(launch, {**finding, **QUERIES}) as node:
        assert node.login(ODD, PASSWORD, "one") == 200
        api = node.api.user(ODD, PASSWORD)
        assert [api.put(f"/queues/one/{q(name)}").status for name in (f"{ODD}-1", "o,d)(-1")] == [201, 401]
        for name in ("*", "an*", "ann)(cn=*", r"\61nn", f"ann,{PEOPLE}"):
            assert node.login(name, PASSWORD, "one") == 403, name
        assert node.login(f"cn=ann,{PEOPLE}", PASSWORD, "one") == (200 if finding is LOOKUP else 403)


def test_typed_dn_must_be_below_the_base_of_the_lookup(launch, directory):
    with directory.broker(launch, {**LOOKUP, "auth_ldap.dn_lookup_base": GROUPS}) as node:
        assert node.login(f"cn=ann,{PEOPLE}", PASSWORD) == (403 if node.is_leveret else 200)


@pytest.mark.parametrize("mode", ["use_ssl", "use_starttls"])
def test_tls_verifies_the_server(launch, directory, tmp_path, mode):
    port = directory.tls_port if mode == "use_ssl" else directory.port
    for authority, expected in ((directory.authority, 200), (Authority(tmp_path / "other", "other"), 403)):
        tls = {f"auth_ldap.{mode}": "true", "auth_ldap.port": port, "auth_ldap.ssl_options.cacertfile": authority.pem}
        with directory.broker(launch, {**PATTERN, **tls}) as node:
            assert node.login("ann", PASSWORD) == expected
            if node.is_leveret:
                assert ("certificate" in (node.backend("ldap")["failure"] or "")) == (expected == 403)


def test_directory_authenticates_and_the_broker_authorizes(launch, directory):
    chain = {"auth_backends.2.authn": "ldap", "auth_backends.2.authz": "internal"}
    with directory.broker(launch, {**PATTERN, **chain}) as node:
        node.api.put("/users/ann", {"password_hash": "", "tags": "monitoring"})
        node.api.put("/permissions/one/ann", {"configure": "^a$", "write": "", "read": ""})
        logins = [("ann", PASSWORD, "two"), ("ann", "wrong", "one"), ("bob", PASSWORD, "one")]
        assert [node.login(*login) for login in logins] == [530, 403, 403]
        wire = node.open("ann", PASSWORD, "one")
        assert [code(lambda n=n: wire.channel().declare(n)) for n in "ab"] == [200, 403]
        assert node.api.user("ann", PASSWORD).get("/whoami").json["tags"] == ["monitoring"]


@pytest.mark.leveret_only
def test_broker_authenticates_and_the_directory_authorizes(launch, directory):
    chain = {"auth_backends.1.authz": "ldap", "auth_backends.2.authn": "internal"}
    with directory.broker(launch, {**LOOKUP, **QUERIES, **chain}) as node:
        node.ctl("add_user", "bob", "stored")
        node.ctl("set_permissions", "-p", "two", "bob", ".*", ".*", ".*")
        logins = [("bob", "stored", "one"), ("bob", "stored", "two"), ("bob", PASSWORD, "one"), ("ann", PASSWORD, "one")]
        assert [node.login(*login) for login in logins] == [200, 530, 403, 403]
        assert node.api.user("bob", "stored").get("/whoami").json["tags"] == ["management"]


def test_logins_survive_a_dead_server_and_a_restart(launch, stopped):
    servers = {"auth_ldap.servers.1": "127.0.0.2", "auth_ldap.servers.2": "127.0.0.1"}
    with stopped.broker(launch, {**PATTERN, **servers}) as node:
        for _ in range(2):
            with stopped.running():
                assert node.login("ann", PASSWORD) == 200
        assert not node.is_leveret or node.backend("ldap")["failed"] == 0
        assert node.login("ann", PASSWORD) == 403


def test_user_name_may_be_a_whole_dn(launch, directory):
    settings = {
        **certificate_settings(directory.authority),
        **{key: value for key, value in LOOKUP.items() if "other_bind" in key},
        "auth_ldap.queries.vhost_access": f"""{{'and', [{{in_group, "cn=vhost-one,{GROUPS}"}},
            {{'not', {{in_group, "cn=operators,{GROUPS}"}}}}]}}""",
    }
    with directory.broker(launch, settings) as node:
        for name, expected in (("bob", 200), (ODD, 200), ("ann", 530), ("many", 530)):
            assert node.login(f"CN={USERS[name]}, {PEOPLE}", PASSWORD) == expected, name
            subject = "/DC=test/OU=people/CN=" + name.replace("+", r"\+")
            assert code(lambda it=subject: node.open_with_certificate(directory.authority, it)) == expected, name


def test_user_in_many_groups_needs_few_searches(launch, directory):
    groups = {"administrator": "admins", "monitoring": "staff", "policymaker": "operators", "management": "team-7"}
    tags = ", ".join(f'{{{tag}, {{in_group_nested, "cn={cn},{GROUPS}", "member"}}}}' for tag, cn in groups.items())
    settings = {**PATTERN, "auth_ldap.group_lookup_base": GROUPS, "auth_ldap.queries.tags": f"[{tags}]"}
    with directory.broker(launch, settings) as node:
        assert sorted(node.api.user("many", PASSWORD).get("/whoami").json["tags"]) == ["management", "monitoring"]
        assert not node.is_leveret or directory.count("SRCH base") <= 16


@pytest.mark.leveret_only
@pytest.mark.parametrize("finding, account", [(PATTERN, "bob"), (LOOKUP, "service")], ids=["user", "service"])
def test_changed_password_closes_nobody_and_is_tried_at_most_once(launch, stopped, finding, account):
    group, dn = f"cn=vhost-one,{GROUPS}", f"cn={account},{PEOPLE}"
    with stopped.broker(launch, {**finding, "auth_ldap.queries.resource_access": f'{{in_group, "{group}"}}'}) as node:

        def recheck(outcome):
            expected = node.backend("ldap")[outcome] + len(channels)
            node.ctl("clear_auth_backend_cache")
            until(lambda: node.backend("ldap")[outcome] >= expected, "every consumer is rechecked")

        with stopped.running():
            node.api.put("/queues/%2F/q")
            channels = [node.open("bob", PASSWORD).channel() for _ in range(6)]
            for ch in channels:
                ch.consume("q")
            stopped.replace(dn, "userPassword", "changed")
            recheck("allowed")
        # The restart ends the connections that were bound with the old password.
        with stopped.running():
            recheck("failed")
            recheck("failed")
            assert stopped.count("err=49") == 1 and dn in node.backend("ldap")["failure"]
            for ch in channels:
                ch.qos(1)
            if account == "service":
                stopped.replace(dn, "userPassword", PASSWORD)
            assert node.login("bob", "changed" if account == "bob" else PASSWORD) == 200
            stopped.replace(group, "member", f"cn=ann,{PEOPLE}")
            recheck("refused")
            assert [code(ch.next) for ch in channels] == [403] * 6


@pytest.mark.leveret_only
@pytest.mark.parametrize("finding", [PATTERN, LOOKUP], ids=["pattern", "lookup"])
def test_disabled_or_deleted_account_loses_its_connections(launch, directory, finding):
    dn = f"cn=bob,{PEOPLE}"
    with directory.broker(launch, {**finding, **QUERIES}) as node:
        other = node.open("ann", PASSWORD, "one")
        for attribute, (harmless, disabled) in LOCKS.items():
            wire = node.open("bob", PASSWORD, "one")
            directory.replace(dn, attribute, disabled)
            node.ctl("clear_auth_backend_cache")
            assert code(lambda wire=wire: wire.next(0)) == 530, attribute
            # The next round closes its connection only if this value counts as active.
            directory.replace(dn, attribute, harmless)
        wire = node.open("bob", PASSWORD, "one")
        directory.delete(dn)
        node.ctl("clear_auth_backend_cache")
        assert code(lambda: wire.next(0)) == 530
        other.channel().declare("ann-1")


@pytest.mark.leveret_only
def test_page_gives_a_user_of_the_directory_its_tags_and_virtual_hosts(launch, directory, chromium):
    with directory.broker(launch, {**PATTERN, **QUERIES}) as node, opened(chromium, node.api.port) as page:
        tab = page.tab
        page.log_in("bob", "wrong")
        expect(tab.get_by_role("alert").filter(has_text="401")).to_be_visible()
        page.log_in("bob", PASSWORD)
        page.ready("")
        expect(tab.get_by_label("vhost", exact=True).get_by_role("option")).to_have_text(["all", "one"])
        expect(tab.get_by_role("link", name="Users")).to_be_hidden()
        page.open("queues")
        form = page.unfold("Add a queue")
        for queue, result in (("ann-1", "Access refused"), ("bob-1", "was added")):
            form.get_by_label("Name", exact=True).fill(queue)
            form.get_by_role("button", name="Add queue").click()
            page.says(result)
        tab.get_by_role("button", name="Log out").click()
        page.log_in("ann", PASSWORD)
        page.menu("Users")
        expect(page.row("ldap")).to_contain_text("ok")
