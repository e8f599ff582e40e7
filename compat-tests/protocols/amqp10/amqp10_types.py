"""The type system of AMQP 1.0. Decoded values keep their wire type as their class, so that tests can check it."""

import dataclasses
import struct
import uuid


def subclasses(base, names):
    return [type(name, (base,), {}) for name in names.split()]


UByte, UShort, UInt, ULong, Byte, Short, Int, Timestamp = subclasses(int, "UByte UShort UInt ULong Byte Short Int Timestamp")
[Float], [Array], [Symbol, Char] = subclasses(float, "Float"), subclasses(list, "Array"), subclasses(str, "Symbol Char")


class Raw(bytes):
    """A value that is already encoded."""


@dataclasses.dataclass
class Described:
    descriptor: object
    value: object


FIXED = {UByte: (0x50, "B"), UShort: (0x60, "H"), UInt: (0x70, "I"), ULong: (0x80, "Q"), Byte: (0x51, "b"), Short: (0x61, "h")}
FIXED |= {Int: (0x71, "i"), int: (0x81, "q"), Float: (0x72, "f"), float: (0x82, "d"), Timestamp: (0x83, "q"), bool: (0x56, "?")}
FIXED_BY_CODE = {code: (kind, layout) for kind, (code, layout) in FIXED.items()}
FIXED_BY_CODE |= {0x52: (UInt, "B"), 0x53: (ULong, "B"), 0x54: (Int, "b"), 0x55: (int, "b")}
CONSTANTS = {0x40: None, 0x41: True, 0x42: False, 0x43: UInt(0), 0x44: ULong(0)}

# The descriptor and the fields of each composite type. A suffix names the type to which plain Python values are converted.
FIELD_TYPES = {"B": UByte, "H": UShort, "I": UInt, "Q": ULong, "T": Timestamp, "s": Symbol}
FIELD_TYPES |= {"a": lambda names: Array(map(Symbol, names)), "m": lambda fields: symbol_keys(fields)}
TERMINUS = "address durable:I expiry_policy:s timeout:I dynamic dynamic_node_properties:m"
COMPOSITES = {
    "open": (
        0x10,
        "container_id hostname max_frame_size:I channel_max:H idle_time_out:I outgoing_locales incoming_locales "
        "offered_capabilities:a desired_capabilities:a properties:m",
    ),
    "begin": (0x11, "remote_channel:H next_outgoing_id:I incoming_window:I outgoing_window:I handle_max:I"),
    "attach": (
        0x12,
        "name handle:I role snd_settle_mode:B rcv_settle_mode:B source target unsettled incomplete_unsettled initial_delivery_count:I "
        "max_message_size:Q offered_capabilities:a desired_capabilities:a properties:m",
    ),
    "flow": (
        0x13,
        "next_incoming_id:I incoming_window:I next_outgoing_id:I outgoing_window:I handle:I delivery_count:I link_credit:I available:I "
        "drain echo properties:m",
    ),
    "transfer": (0x14, "handle:I delivery_id:I delivery_tag message_format:I settled more rcv_settle_mode:B state resume aborted"),
    "disposition": (0x15, "role first:I last:I settled state"),
    "detach": (0x16, "handle:I closed error"),
    "end": (0x17, "error"),
    "close": (0x18, "error"),
    "error": (0x1D, "condition:s description info:m"),
    "received": (0x23, "section_number:I section_offset:Q"),
    "accepted": (0x24, ""),
    "rejected": (0x25, "error"),
    "released": (0x26, ""),
    "modified": (0x27, "delivery_failed undeliverable_here message_annotations:m"),
    "source": (0x28, f"{TERMINUS} distribution_mode:s filter:m default_outcome outcomes:a capabilities:a"),
    "target": (0x29, f"{TERMINUS} capabilities:a"),
    "delete_on_close": (0x2B, ""),
    "coordinator": (0x30, "capabilities:a"),
    "declare": (0x31, "global_id"),
    "discharge": (0x32, "txn_id fail"),
    "declared": (0x33, "txn_id"),
    "transactional_state": (0x34, "txn_id outcome"),
    "sasl_mechanisms": (0x40, "mechanisms:a"),
    "sasl_init": (0x41, "mechanism:s initial_response hostname"),
    "sasl_challenge": (0x42, "challenge"),
    "sasl_response": (0x43, "response"),
    "sasl_outcome": (0x44, "code:B"),
    "header": (0x70, "durable priority:B ttl:I first_acquirer delivery_count:I"),
    "properties": (
        0x73,
        "message_id user_id to subject reply_to correlation_id content_type:s content_encoding:s absolute_expiry_time:T creation_time:T "
        "group_id group_sequence:I reply_to_group_id",
    ),
}
LAYOUTS = {kind: dict(field.partition(":")[::2] for field in fields.split()) for kind, (_, fields) in COMPOSITES.items()}
KINDS = {code: kind for kind, (code, _) in COMPOSITES.items()} | {"amqp:delete-on-close:list": "delete_on_close"}
DELIVERY_ANNOTATIONS, ANNOTATIONS, APPLICATION_PROPERTIES, DATA, SEQUENCE, VALUE, FOOTER = 0x71, 0x72, 0x74, 0x75, 0x76, 0x77, 0x78


def symbol_keys(fields):
    return {Symbol(key): value for key, value in fields.items()}


class Composite:
    """A performative or another described list. Its fields are attributes, and absent ones are None."""

    def __init__(self, kind, /, **fields):
        assert fields.keys() <= LAYOUTS[kind].keys(), fields
        self.__dict__ = {"kind": kind} | dict.fromkeys(LAYOUTS[kind]) | fields

    def __repr__(self):
        return str({name: value for name, value in vars(self).items() if value is not None})

    def described(self):
        def typed(value, suffix):
            return value if value is None or not suffix or isinstance(value, Raw) else FIELD_TYPES[suffix](value)

        fields = [typed(getattr(self, name), suffix) for name, suffix in LAYOUTS[self.kind].items()]
        while fields and fields[-1] is None:
            fields.pop()
        return Described(COMPOSITES[self.kind][0], fields)


def sized(code, content):
    return struct.pack(">BI", code, len(content)) + content


def compound(code, count, content):
    return sized(code, struct.pack(">I", count) + content)


def encode(value):
    """Uses the widest encoding of each type."""
    match value:
        case None:
            return b"\x40"
        case Raw():
            return bytes(value)
        case Composite():
            return encode(value.described())
        case Described(int(code), inner):
            return (b"\0\x53%c" % code if code < 256 else b"\0" + encode(ULong(code))) + encode(inner)
        case Described(name, inner):
            return b"\0" + encode(Symbol(name)) + encode(inner)
        case int() | float():
            code, layout = FIXED[type(value)]
            return struct.pack(f">B{layout}", code, value)
        case Char():
            return struct.pack(">BI", 0x73, ord(value))
        case str():
            return sized(0xB3 if isinstance(value, Symbol) else 0xB1, value.encode())
        case bytes():
            return sized(0xB0, value)
        case uuid.UUID():
            return b"\x98" + value.bytes
        case Array():
            items = [encode(item) for item in value]
            return compound(0xF0, len(items), (items[0][:1] if items else b"\xb3") + b"".join(item[1:] for item in items))
        case list():
            return compound(0xD0, len(value), b"".join(map(encode, value)))
        case dict():
            return compound(0xD1, 2 * len(value), b"".join(encode(key) + encode(item) for key, item in value.items()))
    raise TypeError(value)


def take(stream, size):
    assert len(data := stream.read(size)) == size, "a value is truncated"
    return data


def decode(stream, code=None):
    code = take(stream, 1)[0] if code is None else code
    if code == 0:
        descriptor, value = decode(stream), decode(stream)
        kind = isinstance(value, list) and KINDS.get(descriptor)
        return Composite(kind, **dict(zip(LAYOUTS[kind], value, strict=False))) if kind else Described(descriptor, value)
    if code in CONSTANTS or code == 0x45:
        return CONSTANTS.get(code, [])
    if code in FIXED_BY_CODE:
        kind, layout = FIXED_BY_CODE[code]
        return kind(struct.unpack(f">{layout}", take(stream, struct.calcsize(f">{layout}")))[0])
    if code < 0xA0:
        data = take(stream, 1 << (code >> 4) - 5)
        return uuid.UUID(bytes=data) if code == 0x98 else Char(chr(int.from_bytes(data))) if code == 0x73 else Raw(bytes([code]) + data)
    width = 4 if code & 0x10 else 1
    size = int.from_bytes(take(stream, width))
    if code < 0xC0:
        data = take(stream, size)
        return data if code & 15 == 0 else {1: str, 3: Symbol}[code & 15](data.decode())
    end = stream.tell() + size
    count = int.from_bytes(take(stream, width))
    element = take(stream, 1)[0] if code >= 0xE0 else None
    items = [decode(stream, element) for _ in range(count)]
    assert stream.tell() == end, "the size of a compound value is wrong"
    if code & 15 == 0:
        return Array(items) if code >= 0xE0 else items
    assert len(set(items[::2])) * 2 == count, f"a map has a key twice: {items}"
    return dict(zip(items[::2], items[1::2], strict=True))


def typed(fields):
    """Returns a map in a form whose comparison includes the types of its values."""
    return {key: (type(value).__name__, value) for key, value in fields.items()}
