"""The policy file: what it accepts, and the line that it reports for what it refuses."""

import codecs
from ipaddress import ip_network

import pytest

from meshnet.containers.selectors import PortRange, parse_selector
from meshnet.errors import PolicyError
from meshnet.features.policy.native.policy_file import (
    MAX_FILE_BYTES,
    MAX_POLICIES,
    PolicyFile,
    parse_file,
)
from meshnet.features.policy.native.specs import PolicySpec, RuleSpec
from support.pages import page, section

TEXT = """\
guards = true
unguarded = ["name=router"]

[db]  # A comment with [brackets] and "quotes".
select = "service=db"
accept = [
  { from = "service=api", ports = [5432, "8000-8002", "53/udp", "9/sctp", "udp"] },
  { from = "192.0.2.0/24" },
  { ports = 80 },
]
connect = []
audit = true
"""
PORTS = ("tcp", 5432, 5432), ("tcp", 8000, 8002), ("udp", 53, 53), ("sctp", 9, 9), ("udp",)
RULES = (
    RuleSpec((("service", "api"),), tuple(PortRange(*each) for each in PORTS)),
    RuleSpec(ip_network("192.0.2.0/24")),
    RuleSpec(None, (PortRange("tcp", 80, 80),)),
)
PARSED = PolicyFile(
    {"db": PolicySpec((("service", "db"),), {"ingress": RULES, "egress": ()}, True)},
    True,
    ((("name", "router"),),),
)


def refuse(content):
    with pytest.raises(PolicyError) as caught:
        parse_file(content, "p.toml")
    assert caught.value.code == "invalid_policy"
    assert str(caught.value).isprintable()
    return caught.value


@pytest.mark.parametrize(
    "content",
    [
        TEXT,
        "\ufeff" + TEXT,
        codecs.BOM_UTF8 + TEXT.replace("\n", "\r\n").encode(),
        codecs.BOM_UTF16_LE + TEXT.encode("utf-16-le"),
        codecs.BOM_UTF16_BE + TEXT.replace("\n", "\r\n").encode("utf-16-be"),
        TEXT.replace("53/udp", " 53 / UDP ").replace("service=db", " Service = db "),
        TEXT.replace("name=router", "KIND=Container, name=Router"),
    ],
    ids=["plain", "bom", "crlf", "utf-16-le", "utf-16-be", "spaces", "case"],
)
def test_equivalent_spellings_give_the_same_policies(content):
    assert parse_file(content) == PARSED


def test_the_example_of_the_reference_page_is_valid():
    text = section(page("guides/policy.md"), "File format")
    example = text.split("```toml\n")[1].partition("```")[0]
    assert len(parse_file(example).policies["db"].rules["ingress"]) == 3


@pytest.mark.parametrize(
    ("old", "new", "line", "named"),
    [
        ("guards = true", "gaurds = true", 1, "'guards'"),
        ("guards = true", 'guards = "yes"', 1, "guards"),
        ("name=router", "service=router", 2, "name="),
        ("name=router", "label:name=router", 2, "name="),
        ("name=router", "kind=host", 2, "host"),
        ('["name=router"]', '"name=router"', 2, "list"),
        ("[db]", '["a/b"]', 4, "a/b"),
        ("[db]", '["a\\u001b"]', 4, "name"),
        ("[db]", f'["{"é" * 32}"]', 4, "63"),
        ("[db]", "[db.v2]", 4, '"db.v2"'),
        ("[db]", "[[db]]", 4, "[db]"),
        ("[db]", "", 5, "select"),
        ('select = "service=db"', "", 4, "select"),
        ("select =", "Select =", 5, "'select'"),
        ("service=db", "*", 5, "kind=container"),
        ("service=db", "", 5, "kind=container"),
        ("service=db", "service=db,Service=web", 5, "service"),
        ("service=db", "service=db,", 5, "comma"),
        ("service=db", "service=", 5, "missing"),
        ("service=db", "service!=db", 5, "'!'"),
        ("service=db", "service==db", 5, "'='"),
        ("service=db", "name=db*", 5, "'*'"),
        ("service=db", "service=db host=h1", 5, "' '"),
        ("service=db", "kind=vm", 5, "label:kind"),
        ("service=db", "pod=yes", 5, "NetworkPolicy"),
        ("service=db", "tier=" + "x" * 256, 5, "255"),
        ("accept =", "ingress =", 6, "'accept'"),
        ('{ from = "service=api"', '{ to = "service=api"', 7, "'from'"),
        ('"service=api"', '["service=api"]', 7, "string"),
        ("service=api", "api.example.com", 7, "DNS"),
        ("8000-8002", "8080:80", 7, "published"),
        ("5432", "65536", 7, "65536"),
        ("5432", "0", 7, "65535"),
        ("5432", "true", 7, "port"),
        ("8000-8002", "8002-8000", 7, "8000-8002"),
        ("53/udp", "53/dccp", 7, "sctp"),
        ("53/udp", "icmp", 7, "ping"),
        ("192.0.2.0/24", "192.0.2.7/24", 8, "192.0.2.0/24"),
        ("192.0.2.0/24", "192.0.2.0/33", 8, "CIDR"),
        ("192.0.2.0/24", "fe80::1%eth0", 8, "zone"),
        ("192.0.2.0/24", "::ffff:192.0.2.1", 8, "IPv4"),
        ('{ from = "192.0.2.0/24" }', '"192.0.2.0/24"', 8, "from"),
        ('"udp"] }', '"udp"]', 7, "closing }"),
        ('/24" },', '/24"', 8, "closing }"),
        ("80 }", "80", 9, "closing }"),
        ("{ ports = 80 },", "{ ports = 80,\n" * 20, 9, "closing }"),
        ("connect = []", "connect = [{ ports = 1", 11, "closing }"),
        ('/24" },', '/24" }', 9, "comma or ]"),
        ('api", ports', 'api"\nports', 8, "comma or }"),
        ('"service=api", ports', "service=api,\nports", 7, "double quotes"),
        ('"service=api"', "\u201cservice=api\u201d", 7, "typographic"),
        ('"service=api"', "`service=api`", 7, "double quotes"),
        ("ports = 80", "ports = []", 9, "empty"),
        ("ports = 80", "port = 80", 9, "'ports'"),
        ("ports = 80", "ports = " + "9" * 5000, 9, "long"),
        ("connect = []", "connect = {}", 11, "list"),
        ("connect = []", "connect = " + "[" * 5000, 11, "nested"),
        ("connect = []", "a." * 5000 + "a = 1", 11, "nested"),
        ("connect = []", "connect = [,]", 11, "TOML"),
        ("audit = true", "audit = 1", 12, "true"),
        ("audit = true", "unguarded = []", 12, "top-level"),
        ("audit = true", "[db]", 12, "twice"),
        ("audit = true", '[web]\nselect = "name=web"', 12, "accept"),
        ("audit = true", 'audit = """', 12, "TOML"),
    ],
    ids=lambda value: str(value)[:24],
)
def test_a_fault_is_reported_with_its_line_and_cause(old, new, line, named):
    assert TEXT.count(old) == 1
    for newline in ("\n", "\r\n", "\r"):
        error = refuse(TEXT.replace(old, new).replace("\n", newline))
        assert error.line == line
        assert named in str(error).partition(f"p.toml, line {line}: ")[2]


@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
def test_a_rule_can_span_lines_and_end_in_a_comma(newline):
    text = TEXT.replace('api", ports', 'api",\nports').replace(" }", ", }").replace("\n", newline)
    assert parse_file(text) == PARSED
    assert refuse(text.replace("5432", "0")).line == 8


def test_the_line_is_found_after_multi_line_strings_and_in_arrays_of_tables():
    text = '''\
"a".select = """
name=a"""
a.'accept' = [ # ]
  {},
]
[b]
select = 'x="[#"'
[[b.accept]]
ports = [1]
[[b.accept]]
ports = [
  2,
  "x",
]
'''
    assert refuse(text).line == 13
    assert len(parse_file(text.replace('"x"', "3")).policies) == 2


@pytest.mark.parametrize(
    ("content", "line", "named"),
    [
        (TEXT.encode("utf-16-le"), 1, "UTF-8"),
        (b"\n\n# caf\xe9", 3, "UTF-8"),
        (b"\xef\xbb\xbf\r\r\xe9", 3, "UTF-8"),
        ("\n#\n".encode("utf-16") + b"#", 3, "UTF-16"),
        ("# \udc80", 1, "UTF-8"),
        ("apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy", 1, "kubectl"),
    ],
)
def test_a_file_of_another_encoding_or_format_is_named_as_such(content, line, named):
    error = refuse(content)
    assert (error.line, named in str(error)) == (line, True)


def test_the_line_is_found_in_a_policy_that_continues_after_another():
    text = '[[a.accept]]\n  [b]\nselect = "x=y"\naccept = []\n'
    text += '[a]\nselect = "x=y"\n[[a.accept]]\nport = 1'
    assert refuse(text).line == 8


def test_limits_are_exact():
    policies = [f'[p{n}]\nselect = "name=a"\naccept = []\n' for n in range(MAX_POLICIES + 1)]
    assert len(parse_file("".join(policies[:-1])).policies) == MAX_POLICIES
    assert refuse("".join(policies)).line == 3 * MAX_POLICIES + 1
    assert parse_file("#" * MAX_FILE_BYTES) == PolicyFile({})
    refuse("#" * (MAX_FILE_BYTES + 1))
    rules = ", ".join(f'{{ from = "name=n{number}" }}' for number in range(1000))
    assert refuse(f'\n[big]\nselect = "name=a"\naccept = [{rules}]').line == 2


@pytest.mark.parametrize(
    ("text", "terms"),
    [
        ("kind=container", ()),
        ("Tier=Back,HOST=H1", (("host", "h1"), ("label:Tier", "Back"))),
        ("label:host=H1,namespace=x", (("label:host", "H1"), ("label:namespace", "x"))),
        ('a="x,kind=host","b c"=""', (("label:a", "x,kind=host"), ("label:b c", ""))),
    ],
)
def test_a_key_is_a_label_unless_it_is_built_in(text, terms):
    assert parse_selector(text) == terms
