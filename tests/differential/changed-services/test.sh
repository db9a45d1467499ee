visit() {
    $COMPOSE up -d >&2
    for service in changed unchanged; do
        $COMPOSE exec -T $service sh -c 'echo visited >> /visits; echo $0 $VERSION $(cat /visits)' $service
    done
}
visit
export APP_VERSION=2
visit
