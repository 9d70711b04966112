"""A name without a dot is looked up in the host's search domains."""

import dns.message
import dns.rcode
import dns.rrset
import pytest

from formation.net.dns.cache import read_upstream
from formation.net.dns.lan_names import search, search_domains
from formation.net.dns.wire import HEADER_SIZE_BYTES, read_question, write_upstream


@pytest.mark.parametrize(("name", "code", "records"), [("nas", 0, ["nas. 50 IN A 192.168.1.20"]), ("db", 3, [])])
async def test_answer_has_the_name_that_was_asked_for(tmp_path, name, code, records):
    data = dns.message.make_query(name, "A").to_wire()
    question = read_question(data)

    async def ask(section):
        response = dns.message.make_response(dns.message.from_wire(data[:HEADER_SIZE_BYTES] + section))
        if str(response.question[0].name) == "nas.fritz.box.":
            response.answer.append(dns.rrset.from_text("nas.fritz.box.", 60, "IN", "CNAME", "disk.fritz.box."))
            response.answer.append(dns.rrset.from_text("disk.fritz.box.", 60, "IN", "A", "192.168.1.20"))
        else:
            response.set_rcode(dns.rcode.SERVFAIL)
        return read_upstream(response.to_wire(), section)

    (path := tmp_path / "resolv.conf").write_text("domain old\nsearch . a..b lan fritz.box. # home\n")
    assert search_domains(path) == ["lan", "fritz.box"]
    answer = await search(data[HEADER_SIZE_BYTES:], question, search_domains(path), ask)
    wire = write_upstream(data, question, answer.aged(10), code=answer.code, counts=answer.counts, size_max_bytes=512)
    response = dns.message.from_wire(wire)
    assert (response.rcode(), list(map(str, response.answer))) == (code, records)
