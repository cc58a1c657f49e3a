"""A web page uploads a file and shows a service's result for it. The receiving node is killed during the upload."""

import hashlib
import pathlib

import tools

PACKAGES = ["cloudevents==2.2.0", "playwright-core@1.66.1"]
NODES_APART = True
# Of 1,000 bytes each.
LINES = 24_000


def tell(story):
    nodes = [f"http://127.0.0.1:{port}" for port in story.http]
    site = f"http://127.0.0.1:{story.port + 90}"

    story.say("A Python service hosts the page, and receives an event for each completed upload.")
    story.run("weft topic create files")
    server = story.serve(f"python3 server.py {story.port + 90} {nodes[2]}")
    story.run(f"weft handler bind files counter {site}/files --filter 'type = dev.weft.file'")

    story.say("A user opens the page, chooses a 24 MB file, and clicks the button.")
    content = b"".join(b"%999d\n" % number for number in range(LINES))
    file = pathlib.Path(story.room, "numbers.txt")
    file.write_bytes(content)
    chromium = tools.chromium()
    if not chromium:
        story.say("Chromium is not installed (package `chromium`), so Node.js runs the page's code instead.")
    page = f"{site}/page.html?{'&'.join(f'node={node}' for node in nodes)}"
    browser = story.start(f"node browser.js '{page}' {file} {chromium or ''}")
    story.promise("Part of the file is uploaded.", browser.until("4 of "))

    story.say("Kill the node that is receiving the upload.")
    story.cluster[0].signal("KILL")
    said = browser.lines() or [""]
    story.promise("The upload resumes on another node.", any(nodes[1] in line for line in said))
    expected = f"{LINES} lines, SHA-256 {hashlib.sha256(content).hexdigest()}"
    story.promise("The page shows the service's result, and the checksum matches the file.", said[-1] == expected)
    story.promise("The service was notified when the upload completed.", server.line() == "processing numbers.txt")
