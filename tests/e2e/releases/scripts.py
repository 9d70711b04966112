"""What scripts do with each release. A line is a command; after `=>` comes text that it prints, or `exit` and its statuses."""

FILES = {
    "note.txt": "a note\n",
    **{
        f"{version}/compose.yaml": f"""\
name: shop
x-formation: {{memory: 192MiB, volume_size: 1GiB}}
services:
  front:
    image: hello
    environment: {{VERSION: {version}}}
    volumes: [data:/www/data]
    entrypoint: [sh, -c, "echo $$VERSION >>/www/data/starts; echo serving; exec httpd -f -h /www"]
volumes: {{data: {{}}}}
"""
        for version in ("v1", "v2")
    },
}

CHANGES = {
    "0.1.0": """
        image build {hello}
        image build {hello} --check
        image fmt --check {hello}
        image tag hello hello:1.0
        image pin hello
        image pin hello --remove
        image verify hello
        image export hello hello.tar
        image import hello.tar
        account handle alice
        value put color blue
        value get color => blue
        value count visits 5
        net create back
        create hello web --dry-run
        create hello:1.0 web --env GREETING=hi --secret TOKEN=@note.txt --volume files=1GiB:/files --publish 80
        vm wait web
        vm exec web -- cat /run/secrets/TOKEN => a note
        vm exec web -- sh -c 'exit 3' => exit 3
        vm cp note.txt web:/files/note.txt
        vm cp web:/files/note.txt back.txt
        vm update web --env GREETING=ho
        vm exec web -- sh -c 'cat /proc/[0-9]*/environ; true' => GREETING=ho
        vm resize web --disk 2GiB
        vm volume grow web files 2GiB
        vm snapshot create web before
        vm exec web -- rm /files/note.txt
        vm restore web before --yes
        vm exec web -- cat /files/note.txt => a note
        vm pause web
        vm resume web
        vm stop web
        vm start web
        vm exec web -- cat /files/note.txt => a note
        net attach web back
        net allow web 80
        net deny back 22
        net associate default back
        net publish web --tcp 15432
        dns set shop-sign web
        logs web
        logs -t --since 10m web
        state checkpoint => exit 0 6
        state export state.cborseq
        cordon
        uncordon
        api GET /v1/status => has_quorum
        api GET /metrics => formation_state_has_quorum 1
        bugreport --out report.tar.gz
        node logs -n 5
        completion bash
        help exit-codes
    """,
    "0.2.0": """
        volume create store 1GiB
        volume grow store 2GiB
        volume keep web files
        backup create web --name first
        backup export web first web.backup
        backup extract web.backup extracted
        exec web -- rm /files/note.txt
        backup restore web first --yes
        exec web -- cat /files/note.txt => a note
        vm create hello once --job --entrypoint echo -- worked
        vm wait once --for completed
        job logs once => worked
        plan --check -f v1/compose.yaml
        plan -f v1/compose.yaml
        up -f v1/compose.yaml
        up -f v2/compose.yaml
        app rollback shop
        exec shop-front -- sh -c 'echo $(cat /www/data/starts)' => v1 v2 v1
        app logs shop => serving
        node allow --others --memory 1GiB
        node unlist --others
        cluster invite --address /ip4/127.0.0.1/tcp/4700
    """,
    "0.3.0": """
        compose -f v1/compose.yaml ps => front
        compose -f v1/compose.yaml logs => serving
        compose -f v1/compose.yaml exec -T front cat /www/data/starts => v2
        compose ls => shop
        volume grow store auto
        backup ls web:/files --at first => note.txt
        backup cp web:/files/note.txt saved.txt --at first
        backup target add usb {usb}
        app backup shop
        backup target check usb
        exec shop-front -- rm /www/data/starts
        app restore shop --yes
        exec shop-front -- cat /www/data/starts => v2
        vm recover --all --yes
    """,
    "0.4.0": """
        backup target prune usb
        app clone shop trial
        app keep trial --for 1h
        compose -p trial exec -T front cat /www/data/starts => v2
        down -p trial --yes
        app allow shop lan
        app deny shop lan
        app regroup shop --yes
    """,
}

# Commands that take `-o`.
READS = {
    "0.1.0": """
        ps
        vm show web
        vm why web
        vm port web
        vm events web
        vm top web --no-stream
        vm snapshot list web
        vm volume list web
        image list
        image show hello
        image history hello
        image usage
        status
        doctor => exit 0 1
        events --since 1h --vm web
        version
        account show
        key list
        key show
        value list
        value get color
        grant list web
        claim list
        cell list
        config show
        context list
        dns list
        dns query web.alice AAAA
        net list
        net show back
        net ingress
        net mesh
        net status => exit 0 9
        net check --last => exit 0 9
        net why web web
        network show
        node list
        node show n1
        node log-level
        op show {op}
        op bundle {op} --out op.cborseq
        op verify op.cborseq --manifest {manifest}
        peer list
        state status
        state verify state.cborseq --manifest {manifest}
        voter list
    """,
    "0.2.0": """
        app list
        app show shop
        app history shop
        plan -f v2/compose.yaml
        job list
        job runs once
        backup list
        backup list web
        volume list --all
        volume show store
        disk list
        account usage
        node policy
        cluster show
        cluster invitations
    """,
    "0.3.0": """
        app backup shop
        app restore shop --list
        backup target list
        backup target check usb
        backup ls web
        notify list
    """,
    "0.4.0": """
        app updates shop
        dashboard sessions
    """,
}

# Read-only commands that need a second node or cell. They must fail with an error for people.
ALONE = """
    peer show n2
    peer ping n2 --count 1
    net ping n2 --count 1
    net path n2
    state diff n2
    cell show berlin
    cell read berlin claim name/shop.example
"""

REMOVALS = {
    "0.3.0": """
        backup target remove usb
    """,
    "0.2.0": """
        down -p shop --volumes --yes
        rm once --yes
        volume remove store --yes
        backup remove web first --yes
    """,
    "0.1.0": """
        net unpublish 15432
        net reset web
        net dissociate default back
        net detach web back
        net delete back
        dns remove shop-sign
        value remove color
        vm snapshot remove web before
        vm rename web old
        vm delete old --yes
        vm show old => exit 5
        image rm hello:1.0
    """,
}

# What a user may try on a node that lacks the feature.
NEWER = {
    "0.2.0": """
        volume create store 1GiB
        backup create web
        up -f v1/compose.yaml
        run --rm hello -- true
        vm rollback once
        vm sleep web
        vm recover web --yes
        cluster invite
        node allow --others --memory 1GiB
    """,
    "0.3.0": """
        compose -f v1/compose.yaml ps
        compose -f v1/compose.yaml logs
        compose ls
        app outdated shop
        volume grow store auto
        volume export store store.tar
        vm recover --all --yes
    """,
    "0.4.0": """
        backup target prune usb
        app restore shop --volume data --yes
    """,
}
