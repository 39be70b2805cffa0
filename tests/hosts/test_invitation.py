"""The invitation's word, and the connection that it opens."""

import contextlib
import random
import re
import socket
import ssl
from dataclasses import replace

import pytest

from thinwire._base.system.sockets import reset_at_close
from thinwire.errors import InputError
from thinwire.wire._invitations import invitation as module
from thinwire.wire._invitations.address import Address
from thinwire.wire._invitations.invitation import Invitation, Kind, is_invitation
from thinwire.wire._invitations.invited import GREETING, Inviter, Purpose, WrongHostError, find_host
from thinwire.wire._invitations.listener import Listener
from thinwire.wire.keys import Keys, make_keys, new_keys, read_keys

KEYS = make_keys()
SAMPLE = Invitation.to(Address("0.0.0.0", 29600), KEYS, ["192.168.1.10", "fd00::1", "pc.example"])


@pytest.mark.parametrize("kind", Kind)
def test_the_word_has_only_small_letters_and_digits_and_holds_everything(kind):
    invitation = replace(SAMPLE, kind=kind)
    assert re.fullmatch("[a-z0-9]+", str(invitation))
    assert Invitation.parse(str(invitation)) == invitation


def test_a_word_of_this_version_stays_readable():
    word = "tw1ac3ohgvo2ggi6dq2wljemkhqd53ftyovwfydylbhtauc3iqlibffrvm2ab7qaaab67yq"
    invitation = Invitation.parse(word)
    assert (invitation.addresses, invitation.port, str(invitation)) == (("127.0.0.1",), 46819, word)


@pytest.mark.parametrize(
    "change", ["`{}`", "“{}”.", " {}\r\n", "**{}**", "{}\u200b", "upper", "wrap"]
)
def test_the_word_survives_a_chat(change):
    word = str(SAMPLE)
    text = {"upper": word.upper(), "wrap": f"{word[:40]}\n{word[40:]}"}.get(
        change, change.format(word)
    )
    assert is_invitation(text)
    assert Invitation.parse(text) == SAMPLE


def test_a_damaged_word_is_never_taken_for_another():
    word, rng = (
        "tw1ac3ohgvo2ggi6dq2wljemkhqd53ftyovwfydylbhtauc3iqlibffrvm2ab7qaaab67yq",
        random.Random(0),
    )
    damaged = [word[:end] for end in range(23, len(word))]
    for at in range(3, len(word) - 1):
        other = rng.choice("abcdefghijklmnopqrstuvwxyz0123456789é".replace(word[at], ""))
        damaged.append(word[:at] + other + word[at + 1 :])
    for text in damaged:
        with pytest.raises(InputError, match="cut off or mistyped"):
            Invitation.parse(text)


def test_the_first_letters_are_a_servers_name_only_for_one_who_has_a_token():
    for start in (str(SAMPLE)[:end] for end in range(3, 23)):
        assert is_invitation(start, has_token=False)
        assert not is_invitation(start, has_token=True)
    assert not any(is_invitation(x, has_token=False) for x in ("tw1:80", "tw1a.example", "tw12"))


def test_a_whole_invitation_to_an_unknown_kind_of_run_asks_for_a_newer_version():
    with pytest.raises(InputError, match="of a newer thinwire"):
        Invitation.parse(str(replace(SAMPLE, kind=99)))


def test_each_run_has_a_fresh_secret_and_certificate():
    other = Invitation.to(Address("127.0.0.1", 1), make_keys())
    assert other.keys != SAMPLE.keys
    assert other.fingerprint != SAMPLE.fingerprint


def test_the_address_of_the_default_route_comes_first(monkeypatch):
    here = {"lo": "127.0.0.1", "cable": "169.254.1.1", "docker0": "172.17.0.1", "wlan": "10.0.0.5"}
    monkeypatch.setattr(module, "interface_addresses", lambda: here | {"six": "fe80::1%six"})
    monkeypatch.setattr(module, "source_address", lambda _: "10.0.0.5")
    addresses = Invitation.to(Address("0.0.0.0", 1), KEYS).addresses
    assert addresses == ("10.0.0.5", "172.17.0.1", "169.254.1.1")


def test_new_keys_need_no_other_program(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", "")
    server, worker = map(read_keys, new_keys(tmp_path))
    assert (worker.token, worker.pem) == (server.token, server.certificate)
    assert "PRIVATE" not in worker.pem
    assert server.server_tls()


@contextlib.contextmanager
def listening(handle):
    with contextlib.closing(Listener(Address("127.0.0.1", 0), "")) as listener:
        listener.start(lambda sock, _: handle(sock))
        yield Invitation.to(listener.address, KEYS)


def inviting(keys, admitted):
    inviter = Inviter(keys)

    def handle(sock):
        if accepted := inviter.accept(sock, 30):
            admitted.append(accepted[1])
            accepted[0].close()

    return listening(handle)


def test_the_first_address_that_answers_is_taken():
    with inviting(KEYS, admitted := []) as invitation:
        several = replace(invitation, addresses=("127.0.0.2", "127.0.0.1"))
        sock, address = find_host(several, Purpose.STORE, 30)
        with sock:
            assert (address, sock.version()) == ("127.0.0.1", "TLSv1.3")
    assert admitted == [Purpose.STORE]


@pytest.mark.parametrize("refusing", [(), ("127.0.0.2",)])
@pytest.mark.parametrize("is_reset", [False, True])
@pytest.mark.parametrize("stages", range(4))
def test_a_caller_reaches_the_process_that_takes_the_port_over_in_mid_handshake(
    stages, is_reset, refusing
):
    inviter, callers = Inviter(KEYS), []

    def handle(sock):
        callers.append(sock)
        if len(callers) > 1:
            inviter.accept(sock, 30)[0].close()
            return
        if is_reset:
            reset_at_close(sock)
        if stages > 0:
            sock.recv(len(GREETING), socket.MSG_WAITALL)
        if stages > 1:
            sock.sendall(GREETING)
            sock.recv(1, socket.MSG_PEEK)
        if stages > 2:
            KEYS.server_tls().wrap_socket(sock, server_side=True).close()

    with listening(handle) as invitation:
        addresses = (*refusing, *invitation.addresses)
        find_host(replace(invitation, addresses=addresses), Purpose.FILES, 30)[0].close()
    assert len(callers) == 2


def test_a_wrong_secret_is_refused():
    with (
        inviting(KEYS, admitted := []) as invitation,
        pytest.raises(WrongHostError, match="secret"),
    ):
        find_host(replace(invitation, keys=Keys("0" * 32)), Purpose.FILES, 30)
    assert admitted == []


def test_a_host_with_the_certificate_but_not_the_secret_is_refused():
    with inviting(replace(KEYS, token="0" * 32), []) as invitation, pytest.raises(WrongHostError):
        find_host(invitation, Purpose.FILES, 30)


def test_a_host_with_another_certificate_gets_no_byte_of_the_proof():
    tls, received = replace(make_keys(), token=KEYS.token).server_tls(), []

    def impostor(sock):
        sock.recv(len(GREETING), socket.MSG_WAITALL)
        sock.sendall(GREETING)
        with tls.wrap_socket(sock, server_side=True) as inner, contextlib.suppress(ssl.SSLError):
            inner.sendall(b"0" * 32)
            received.append(inner.recv(200))

    with listening(impostor) as invitation, pytest.raises(WrongHostError, match="another certif"):
        find_host(invitation, Purpose.FILES, 30)
    assert not any(received)


def test_another_program_on_the_port_is_named():
    def web_server(sock):
        sock.recv(len(GREETING), socket.MSG_WAITALL)
        sock.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")

    with (
        listening(web_server) as invitation,
        pytest.raises(WrongHostError, match="another program"),
    ):
        find_host(invitation, Purpose.FILES, 30)
