# Takes the next ticket number, over HTTP. However many copies run, and whichever node dies, each
# number is given out exactly once. The program reads, appends on the condition that it has missed
# no entry, and reads again to learn whose entry has won.
#
#     journal create tickets
#     python3 ticket.py 127.0.0.1:7400 127.0.0.1:7410 127.0.0.1:7420
import itertools, json, sys, time, uuid
import requests

def take_ticket(nodes):
    me, position, last, identity = str(uuid.uuid4()), 0, 0, None
    for node in itertools.cycle(nodes):
        url = f"http://{node}/journals/tickets"
        try:
            answer = requests.get(url, params={"from": position, "identity": identity}, timeout=15)
            if answer.ok:
                identity = answer.headers["Journal-Identity"]
                for line in map(json.loads, answer.content.splitlines()):
                    position = line.get("to", position)
                    if line.get("text"):
                        owner, last = json.loads(line["text"])
                        if owner == me:
                            return last
                condition = {"at": position, "identity": identity}
                answer = requests.post(url, params=condition, json=[me, last + 1], timeout=15)
            if answer.status_code not in (200, 412, 503, 504):
                sys.exit(answer.text)
        except requests.RequestException as error:
            print(error, file=sys.stderr)
        time.sleep(0.02)

print(take_ticket(sys.argv[1:]))
