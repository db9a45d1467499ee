echo 'services: {extra: {image: redis}}' > extra.yaml
printf 'COMPOSE_FILE=compose.yaml:extra.yaml\nTAG=dev\n' > .env
printf 'COMPOSE_PROFILES=tools\nTAG=prod\n' > prod.env
$COMPOSE config --images | sort
$COMPOSE --env-file prod.env config --images | sort
COMPOSE_ENV_FILES=prod.env $COMPOSE config --services | sort
COMPOSE_DISABLE_ENV_FILE=1 $COMPOSE config --images
$COMPOSE --file=compose.yaml --profile tools config --services | sort
$COMPOSE -p 1st config --format json | grep '"name": "1st"' | tr -d ' ,'
$COMPOSE config --profiles
